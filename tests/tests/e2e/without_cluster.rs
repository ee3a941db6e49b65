//! kctl without a cluster: `--local` and `plugin export` (docs/without-a-cluster.md).

mod export;
mod local;
