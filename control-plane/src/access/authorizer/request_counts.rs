//! Limits how many requests each caller runs at the same time.

use std::collections::BTreeMap;
use std::sync::Arc;

use kctl_protocol::codes::Code;
use kctl_protocol::fault::Fault;
use kctl_protocol::plural;
use parking_lot::Mutex;

/// Counts the requests of each caller.
#[derive(Clone, Debug, Default)]
pub(super) struct RequestCounts(Arc<Mutex<BTreeMap<String, usize>>>);

/// Counts as one running request of a caller until it is dropped.
#[derive(Debug)]
pub struct Permit {
    caller_name: String,
    request_counts: RequestCounts,
}

impl RequestCounts {
    pub(super) fn acquire(&self, caller_name: String, limit: usize) -> Result<Permit, Fault> {
        let mut counts = self.0.lock();
        let count = counts.entry(caller_name.clone()).or_default();
        if *count >= limit {
            let message = format!(
                "{caller_name} already has {} at the same time, the limit",
                plural::count(limit, "request")
            );
            return Err(
                Fault::new(Code::TOO_MANY_REQUESTS, message).hint("wait for the others to end")
            );
        }
        *count += 1;
        Ok(Permit {
            caller_name,
            request_counts: self.clone(),
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut counts = self.request_counts.0.lock();
        if let Some(count) = counts.get_mut(&self.caller_name) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.caller_name);
            }
        }
    }
}
