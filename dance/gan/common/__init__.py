"""What `dance fit`, `gan.attach` and `dance train` share.

pretrained        the files of pretrained networks, and a frozen ResNet-18
muon, filters     Muon's arithmetic; a blur against chequerboards
judge, copies     scores of generated images
pictures          grids of images, and curves
trained           a trained generator, and its export
torch_defaults    torch's global settings and seeds, for a block of code
"""
