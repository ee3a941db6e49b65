//! Checks that a history of concurrent calls to the control plane is linearizable: that some
//! sequential order of the calls gives the results that the clients saw. A *process* is one client.
//!
//! This is Wing and Gong's algorithm, with Lowe's cache of visited states:
//!
//! 1. Pair the begin of each call with its end, which gives a [`Span`].
//! 2. Search depth first. Append a call that can come next, run it on a copy of the state, and go
//!    back if its result differs from the one that the client saw.
//! 3. Succeed once the order has every call with a result. A call without one may or may not have
//!    taken effect, so the order may leave it out.

use std::collections::{BTreeMap, HashSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use kctl_state::state::ClusterState;

use super::call::{Call, CallResult};
use super::events::{Event, Kind};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The lines (from 1) of the calls, in an order that explains the results.
    Linearizable(Vec<usize>),
    /// The longest order found, and the lines of the calls with which no order can continue.
    NotLinearizable {
        longest: Vec<usize>,
        stuck: Vec<usize>,
    },
}

/// A call with the lines (from 0) of its begin and its end.
#[derive(Debug)]
struct Span {
    call: Call,
    begin: usize,
    /// `None` if it is unknown whether the call took effect.
    end: Option<End>,
}

#[derive(Debug)]
struct End {
    line: usize,
    result: CallResult,
}

impl Span {
    fn has_result(&self) -> bool {
        self.end.is_some()
    }

    /// A call without an end can take effect at any later time.
    fn end_line(&self) -> usize {
        self.end.as_ref().map_or(usize::MAX, |end| end.line)
    }

    /// Whether `result` agrees with what the client saw.
    fn allows(&self, result: &CallResult) -> bool {
        self.end.as_ref().is_none_or(|end| end.result == *result)
    }

    /// Runs the call on a copy of `before`, and returns the new state. Returns `None` if the search
    /// need not put the call here.
    fn try_perform(&self, before: &HashedState) -> Option<HashedState> {
        let mut state = before.state.clone();
        let result = self.call.perform(&mut state);
        if !self.allows(&result) {
            return None;
        }
        let after = HashedState::new(state);
        // A call with an unknown result that changes nothing can be left out.
        if !self.has_result() && after.hash == before.hash {
            return None;
        }
        Some(after)
    }

    /// A read without a result constrains nothing.
    fn affects_order(&self) -> bool {
        self.has_result() || self.call.command().is_some()
    }
}

/// Decides whether the history is linearizable.
///
/// # Errors
/// If no clients can have produced the history: an end without a begin, or two calls of a process
/// at once.
pub fn check(history: &[Event]) -> Result<Verdict, String> {
    let spans = pair_events(history)?;
    let mut search = Search {
        spans: &spans,
        visited: HashSet::new(),
        longest: Vec::new(),
    };
    let lines = |order: &[usize]| order.iter().map(|index| spans[*index].begin + 1).collect();
    if let Some(order) = search.run() {
        return Ok(Verdict::Linearizable(lines(&order)));
    }

    let longest = std::mem::take(&mut search.longest);
    let ordered_calls: HashSet<_> = longest.iter().copied().collect();
    let stuck: Vec<_> = search
        .candidates(&ordered_calls)
        .into_iter()
        .filter(|index| spans[*index].has_result())
        .collect();
    Ok(Verdict::NotLinearizable {
        longest: lines(&longest),
        stuck: lines(&stuck),
    })
}

fn pair_events(history: &[Event]) -> Result<Vec<Span>, String> {
    // The spans by the line of their begin.
    let mut spans: BTreeMap<usize, Span> = BTreeMap::new();
    // For each process with a call in progress, the line on which that call began.
    let mut open_calls: BTreeMap<u64, usize> = BTreeMap::new();
    // After a call with an unknown result, a process must make no further call.
    let mut retired_processes = HashSet::new();
    for (line, event) in history.iter().enumerate() {
        let process = event.process;
        let error = |what: &str| format!("line {}: process {process} {what}", line + 1);
        match (&event.kind, open_calls.remove(&process)) {
            (Kind::Invoke { call }, None) if !retired_processes.contains(&process) => {
                let span = Span {
                    call: call.clone(),
                    begin: line,
                    end: None,
                };
                spans.insert(line, span);
                open_calls.insert(process, line);
            }
            (Kind::Invoke { .. }, _) => return Err(error("has a call already")),
            (_, None) => return Err(error("has no call")),
            // A failed call had no effect, so it has no place in the order.
            (Kind::Fail, Some(begin)) => {
                spans.remove(&begin);
            }
            // The client never learnt the result, so the span keeps no end.
            (Kind::Info, Some(_)) => {
                retired_processes.insert(process);
            }
            (Kind::Ok { told }, Some(begin)) => {
                if let Some(span) = spans.get_mut(&begin) {
                    span.end = Some(End {
                        line,
                        result: told.clone(),
                    });
                }
            }
        }
    }
    Ok(spans.into_values().filter(Span::affects_order).collect())
}

/// The search identifies a call by its index in `spans`.
struct Search<'a> {
    spans: &'a [Span],
    /// Hashes of the visited combinations of finished calls and resulting state.
    visited: HashSet<u64>,
    longest: Vec<usize>,
}

/// A point of the search: the current state, and the calls that can come next.
struct SearchFrame {
    current: HashedState,
    candidates: Vec<usize>,
}

impl Search<'_> {
    /// Returns an order that explains all results, if there is one.
    fn run(&mut self) -> Option<Vec<usize>> {
        let mut unexplained_results = self.spans.iter().filter(|span| span.has_result()).count();
        // `ordered_calls` is `order` as a set. The stack has a frame for the first state, and one
        // more for each call in `order`.
        let mut order = Vec::new();
        let mut ordered_calls = HashSet::new();
        let mut stack = vec![SearchFrame {
            current: HashedState::new(ClusterState::default()),
            candidates: self.candidates(&ordered_calls),
        }];

        while unexplained_results > 0 {
            let frame = stack.last_mut()?;
            let Some(index) = frame.candidates.pop() else {
                // No call can come next, so take back the last one.
                stack.pop();
                let last_call: usize = order.pop()?;
                ordered_calls.remove(&last_call);
                unexplained_results += usize::from(self.spans[last_call].has_result());
                continue;
            };

            let span = &self.spans[index];
            let Some(next) = span.try_perform(&frame.current) else {
                continue;
            };
            // If another order of the same calls led to this state, all that follows was searched.
            ordered_calls.insert(index);
            if !self
                .visited
                .insert(self.fingerprint(&ordered_calls, next.hash))
            {
                ordered_calls.remove(&index);
                continue;
            }

            order.push(index);
            unexplained_results -= usize::from(span.has_result());
            if order.len() > self.longest.len() {
                self.longest.clone_from(&order);
            }
            stack.push(SearchFrame {
                current: next,
                candidates: self.candidates(&ordered_calls),
            });
        }
        Some(order)
    }

    /// The calls that can come next: those that began before any remaining call ended. The
    /// likeliest is last.
    fn candidates(&self, ordered_calls: &HashSet<usize>) -> Vec<usize> {
        let remaining_calls = (0..self.spans.len()).filter(|index| !ordered_calls.contains(index));
        let first_end = remaining_calls
            .clone()
            .map(|index| self.spans[index].end_line())
            .min()
            .unwrap_or(usize::MAX);
        let mut candidates: Vec<_> = remaining_calls
            .take_while(|index| self.spans[*index].begin < first_end)
            .collect();
        // A call that ended early probably took effect early; one without an end probably had no
        // effect.
        candidates.sort_by_key(|index| std::cmp::Reverse(self.spans[*index].end_line()));
        candidates
    }

    fn fingerprint(&self, ordered_calls: &HashSet<usize>, state: u64) -> u64 {
        let mut hasher = DefaultHasher::new();
        (0..self.spans.len()).for_each(|index| ordered_calls.contains(&index).hash(&mut hasher));
        state.hash(&mut hasher);
        hasher.finish()
    }
}

/// A state, with the hash by which the search compares it to others.
struct HashedState {
    state: ClusterState,
    hash: u64,
}

impl HashedState {
    fn new(state: ClusterState) -> Self {
        let mut hasher = DefaultHasher::new();
        serde_json::to_vec(&state).unwrap().hash(&mut hasher);
        Self {
            state,
            hash: hasher.finish(),
        }
    }
}
