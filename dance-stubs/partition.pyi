from dance.data.sets.partitions import *
