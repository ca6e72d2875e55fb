"""What `dance fit`, `gan.attach` and `dance train` share.

pretrained, dinov2        the files of pretrained networks; ResNet-18 for training, and DINOv2 for scores
muon, filters             Muon's arithmetic; a blur against chequerboards
scores, copies, judge     KID and coverage; the test for copies; both for images on one machine
pictures, page            grids of images and curves; the template of reports
trained                   a trained generator, and its export
devices, torch_defaults   the flag --device; torch's global settings and seeds for a block of code
rows                      joins the results of a loop with large temporary tensors
"""
