//! One operation: its steps and waves, the nodes in each, and why it is waiting.

use askama::Template;
use kctl_shared::proto::v1::{NodeStepView, OperationView, StepView, WaitingOn};

use super::badge::{StateBadge, Tone};
use super::moment::{Moment, Stamp, span};
use super::summary::what;
use crate::http::session::Viewer;

#[derive(Debug, Template)]
#[template(path = "operation.html")]
pub(super) struct OperationCard<'a> {
    operation: &'a OperationView,
    title: String,
    phase: StateBadge<'a>,
    created: Option<Moment>,
    /// How long it took; empty while it runs.
    took: String,
    ended: bool,
    waits: Vec<Wait<'a>>,
    /// Verbs that the viewer may use now, as on the command line.
    buttons: &'static [&'static str],
    /// See [`Viewer::form`].
    form: &'a str,
    steps: Vec<Step<'a>>,
    done: usize,
    total: usize,
}

#[derive(Debug)]
struct Wait<'a> {
    on: &'a WaitingOn,
    since: Option<Moment>,
}

#[derive(Debug)]
struct Step<'a> {
    step: &'a StepView,
    phase: StateBadge<'a>,
    nodes: Vec<Node<'a>>,
    verified: usize,
    /// Includes nodes whose details were dropped.
    total: usize,
    took: String,
    /// Whether the list of nodes is open by default.
    open: bool,
}

#[derive(Debug)]
struct Node<'a> {
    node: &'a NodeStepView,
    word: StateBadge<'a>,
    took: String,
}

macro_rules! stamp {
    ($time:expr) => {
        $time.as_ref().map(|t| (t.seconds, t.nanos))
    };
}

fn took(started: Option<Stamp>, finished: Option<Stamp>) -> String {
    started.zip(finished).map(|(from, to)| span(from, to)).unwrap_or_default()
}

fn buttons(phase: &str) -> &'static [&'static str] {
    match phase {
        "Pending" | "Progressing" => &["pause", "abort"],
        "Paused" => &["resume", "abort"],
        _ => &[],
    }
}

impl<'a> OperationCard<'a> {
    pub fn new(operation: &'a OperationView, viewer: &'a Viewer) -> Self {
        let steps: Vec<_> = operation.steps.iter().map(Step::new).collect();
        let counted = || steps.iter().filter(|s| s.step.phase != "Skipped");
        let waits =
            operation.waiting_on.iter().map(|on| Wait { on, since: stamp!(on.since).and_then(Moment::new) });
        Self {
            operation,
            title: what(operation),
            phase: StateBadge::new(&operation.phase),
            created: stamp!(operation.created_at).and_then(Moment::new),
            took: took(stamp!(operation.created_at), stamp!(operation.finished_at)),
            ended: operation.finished_at.is_some(),
            waits: waits.collect(),
            buttons: if viewer.operates { buttons(&operation.phase) } else { &[] },
            form: &viewer.form,
            done: counted().map(|s| s.verified).sum(),
            total: counted().map(|s| s.total).sum(),
            steps,
        }
    }
}

impl<'a> Step<'a> {
    fn new(step: &'a StepView) -> Self {
        let nodes: Vec<_> = step.nodes.iter().map(Node::new).collect();
        Self {
            phase: StateBadge::new(&step.phase),
            verified: nodes.iter().filter(|n| n.node.status == "verified").count()
                + if step.phase == "Done" { step.forgotten as usize } else { 0 },
            total: nodes.len() + step.forgotten as usize,
            took: took(stamp!(step.started_at), stamp!(step.finished_at)),
            open: step.phase == "Running" || nodes.iter().any(|n| n.word.tone == Tone::Bad),
            step,
            nodes,
        }
    }
}

impl<'a> Node<'a> {
    fn new(node: &'a NodeStepView) -> Self {
        Self {
            word: StateBadge::new(&node.status),
            took: took(stamp!(node.started_at), stamp!(node.finished_at)),
            node,
        }
    }
}
