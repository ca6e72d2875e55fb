"""The command line, and the measurements behind `dance codecs` and `dance calibrate`.

commands, dispatch                     the entry point, and the choice of a subcommand
flags, parsing, help, completion       a command's flags, which come from its dataclass
fit, sample, learn, clearing           `dance fit`, and the commands that use its run
data, sites                            `dance data`; `dance invite` and `dance join`
measuring, codecs, codecs_plot         `dance info`, `dance bench`, and `dance codecs` with its plot
calibrate, calibrate_gan               `dance calibrate`, for codecs and for a GAN's messages
gans, run_summary, evaluate, by_hand   `dance train`, its last lines, and the commands around it
run, patches                           `dance run`; `dance diff` and `dance patch`
"""

from dance.cli.commands import COMMANDS, main

__all__ = ["COMMANDS", "main"]
