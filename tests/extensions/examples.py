"""The names of the example extensions."""

MEDIAN = "experiments.extensions.median:median"
ROW_INT8 = "experiments.extensions.row_codec:RowInt8"
SIGNUM = "experiments.extensions.signum:signum"
INVERSE_SQRT = "experiments.extensions.inverse_sqrt:inverse_sqrt"
STALE_DISCOUNT = "experiments.extensions.stale_discount:StaleDiscount"
LATE_DISCOUNT = "experiments.extensions.late_discount:LateDiscount"
POWER_SGD = "experiments.extensions.power_sgd:PowerSgd"
