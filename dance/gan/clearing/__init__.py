"""Clears a drawn set for publication: `dance check` at each site, and then `dance clear` at the hub.

config        the flags
checking      `check`, which writes a verdict and a private page
drawn_set     the files of a drawn folder, their digest, and their removal
real_images   a site's folder, split as the run did
views         reads images, and gives their features
details       the search for the nearest images
near_copies   the test for copies, and its control
membership    whether samples lie nearer to training patients than to others
verdict       the file that goes to the hub, and its sentences
page          the nearest pairs
applying      `clear`, which removes samples and renews the card
"""
