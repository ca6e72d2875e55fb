"""What `dance fit`, `gan.attach` and `dance train` share.

pretrained                the files of pretrained networks; ResNet-18 for training, and DINOv2 for scores
muon, filters             Muon's arithmetic; a blur against chequerboards
trees                     nested values, such as batches and the arguments of a generator
pictures, curves          grids of images, and the charts of scores
report, page              the report of a run, and the frame of all HTML pages
trained, stored           a trained generator, and its export; the file in which runs store a network
devices, torch_defaults   the flag --device; torch's global settings and seeds for a block of code
settings                  flags, their refusals, and the names of a run's subfolders
ranks                     the launch of the processes of one machine, and their work
invited                   a party of a run with invitations, and how it takes the hub's settings
meeting, notices          how the processes of a run meet, and what they tell each other at its store
descriptions              what a site tells the others of its images
rows                      joins the results of a loop with large temporary tensors
"""
