//! kctl without a cluster: `--local`, `plugin try` and `plugin export` (docs/reference/without-a-cluster.md).

mod export;
mod local;
mod saved_behaviour;
mod trial;
