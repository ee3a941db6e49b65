//! The control plane: membership, backups and the audit log (docs/reference/members-and-backup.md), and its
//! gRPC endpoint (docs/reference/api.md).

mod absence;
mod audit;
mod grpc;
mod limits;
mod membership;
mod storage;
