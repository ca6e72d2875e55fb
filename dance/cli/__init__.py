"""The command line, and the measurements behind `dance bench` and `dance calibrate`.

commands, dispatch                     the entry point, and the choice of a subcommand
flags, parsing, help, completion       a command's flags, which come from its dataclass
fit, sample, learn, clearing           `dance fit`, and the commands that use its run
data, sites                            `dance data`; `dance invite` and `dance join`
measuring, bench, roofline, codecs     `dance info`, `dance bench` with its baseline, and `dance codecs`
tensor_files, codecs_plot              their flags --data and --plot
calibrate, calibrate_gan               `dance calibrate`, for codecs and for a GAN's recipes
gans, run_summary, evaluate, by_hand   `dance train`, its last lines, and the commands around it
run, patches                           `dance run`; `dance diff` and `dance patch`
"""

from dance.cli.commands import COMMANDS, main

__all__ = ["COMMANDS", "main"]
