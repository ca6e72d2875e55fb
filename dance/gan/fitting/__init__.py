"""`dance fit`: a program on the public `gan.attach`, with the networks of `dance.gan.styled`.

Rank 0 is the hub, and rank n + 1 has the folder of site n. **Begin with `training`.**

    config                    the flags
    launching                 `fit`; `local` and `invited` start the ranks, after the checks of `preparing`
    sources                   Datasets and arrays in place of folders
    folders, preview          the reading of this machine's folders, and the page that shows it
    records                   writes what a site remembers, and compares a resume with it
    inheriting                a new run's start from an earlier generator
    rank, meeting             one process, and how it meets the others
    training, guards          the loop, and what keeps a site from spoiling the generator
    site, order               a site's batches
    scoring, questions        what the hub asks between epochs, and the limits of a site's answers
    class_copies, lessons     two of those questions; `annotating` asks for masks, and `findings` has answers
    disclosures, sent         what may leave a site, and its record of what has
    progress, report          what the hub prints and writes; `sections` has the parts of its page
    history, failures         the stored scores, and whether the run has failed
    known_copies              whether those scores have found training images, and the refusal to draw then
    outputs                   the generator's files and pictures
    card, pair_files          the files of `dance sample` beside the images
    sharing, consents         the copy of the run that each site takes home
    status, logs              the line of progress, and the log
"""
