"""`dance learn`: a site trains its own network, offline, on a run's samples and on its real images.

**Begin with `command`.**

    config                 the flags
    command                `learn`: the training, the scores and the file
    recipe, pools          what a batch holds, and where that is drawn from
    batches                the recipe for the user's own network
    distortions            changes that keep a classifier from relying on a site's scale or colours
    own_images, colours    the site's folder as the run read it, and the standardization of its colours
    model, predicting      the network as a file, and its results for new images
    ranges                 notices pictures of another depth
    exported               the parts of that file, read without running its program
"""
