"""Node configuration: the option table (`options`), and how it is loaded (`loading`) and printed (`render_ini`)."""

from p2pfs.config.loading import absent_disks, load, merge_reloadable, override_warnings
from p2pfs.config.options import ALL_OPTIONS, CLUSTER_WIDE, Config, Option, default_data_dir
from p2pfs.config.render_ini import to_ini
from p2pfs.config.value_types import Secret, is_loopback, new_secret, spellings, split_address

__all__ = [
    "ALL_OPTIONS",
    "CLUSTER_WIDE",
    "Config",
    "Option",
    "Secret",
    "absent_disks",
    "default_data_dir",
    "is_loopback",
    "load",
    "merge_reloadable",
    "new_secret",
    "override_warnings",
    "spellings",
    "split_address",
    "to_ini",
]
