"""From the settings that were given to those of a run, and the processes of its nodes.

resolving, resuming   the settings of a new run, and of a resumed one
hub_settings          how the nodes of other machines take the hub's settings
agreement, invited    the rest of their start, under torchrun and with invitations
processes             the local processes, and the data that they get
privacy               the limits of a private run
stored_data           the digests by which a resumed run knows its images
"""
