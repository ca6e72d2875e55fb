"""AC-GAN of the DANCE paper: one generator at the G-Node, and a discriminator at each D-Node.

It is the only engine of the model parallel layout. ARCHITECTURE.md follows one sample through it:

1. A D-Node orders the samples of a step ``lag`` steps early, in one report with its feedback (`d_node`).
2. The G-Node draws them from the weights that it expects to have by then, and keeps each graph until its
   feedback has arrived (`g_node`, `generator`).
3. The discriminators gossip in slices, which arrive after the feedback; or, in the paper's order, as a whole
   and before it (`sharing`).

A step that calls the generator itself, or reads its gradients, waits for an answer (`questions`). `tuner`
measures each link for the controller, whose choices travel with the samples. Nothing else depends on timing,
unless ``extra_steps`` or ``patience_s`` lets the G-Node go on without late sites (`flights`).

    stub                      the generator as a site's script sees it
    orders                    a site's batches that wait for samples
    protocol, mailboxes       what the nodes say to each other, and the ends of their links
    failures, noise_division  the errors and the sectors that replies carry
    passes, memory, standby   the G-Node's work, its memory, and answers while its script is away
    flights, epoch_planner    unanswered replies and an epoch's last step, and its first one
    main_site                 a rank 0 with data
"""
