//! The control plane: membership, backups and the audit log (docs/members-and-backup.md), and its
//! gRPC endpoint (docs/api-and-metrics.md).

mod audit;
mod grpc;
mod membership;
mod storage;
