//! When the pollers look, and when they give up.

use std::time::Duration;

use kctl_protocol::runtime::{BlockingPoller, Poller};

const INTERVAL: Duration = Duration::from_millis(1);

/// A condition that holds from its `count`-th look on.
fn ready_at_look(count: u32) -> impl FnMut() -> bool {
    let mut looks = 0;
    move || {
        looks += 1;
        looks >= count
    }
}

#[tokio::test]
async fn a_poller_without_time_looks_exactly_once() {
    let poller = Poller::every(INTERVAL).for_at_most(Duration::ZERO);
    assert!(poller.until(ready_at_look(1)).await);
    assert!(!poller.until(ready_at_look(2)).await);
}

#[test]
fn a_blocking_poller_without_time_looks_exactly_once() {
    let poller = BlockingPoller::every(INTERVAL).for_at_most(Duration::ZERO);
    assert!(poller.until(ready_at_look(1)));
    assert!(!poller.until(ready_at_look(2)));
}

#[tokio::test]
async fn an_absent_or_endless_limit_never_ends_the_wait() {
    for limit in [None, Some(Duration::MAX)] {
        let poller = Poller::every(INTERVAL).for_at_most(limit);
        assert!(poller.until(ready_at_look(3)).await);
    }
}
