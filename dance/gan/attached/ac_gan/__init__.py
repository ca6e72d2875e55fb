"""AC-GAN whose sites do not wait: ``attach(method="ac-gan", pipeline=...)`` with `AttachedGan.samples`.

ARCHITECTURE.md follows one sample through it. It is the round of `ac_gan`, with three changes:

1. A D-Node orders the samples of a step ``lag`` steps early, in one message with its feedback (`d_node`).
2. The G-Node draws them from the weights that it expects to have by then, and keeps each graph until its
   feedback has arrived (`g_node`, `generator`).
3. The discriminators gossip in slices, which arrive after the feedback instead of before it (`gossip`).

`tuner` measures each link for the controller, whose choices travel with the samples. Nothing else depends on
timing, unless ``extra_steps`` or ``patience_s`` lets the G-Node go on without late sites (`quorum`).

    orders, reuse                a site's batches that wait for samples, and their protection
    updates, leftovers           what a site's script does to the generator, and feedback already sent
    messages, mailboxes          what the nodes say to each other, and the ends of their links
    flights, epoch_end, memory   unanswered replies, an epoch's last step, and the G-Node's memory
    tuning, watches, main_site   settings that change, warnings, and a rank 0 with data
"""
