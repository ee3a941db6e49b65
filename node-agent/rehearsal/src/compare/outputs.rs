//! Compares the outputs of both releases: what they send to services, write to shared dictionaries
//! and log, how long they wait, and whether they reorder the query. No such difference stops a
//! change.
//!
//! Outputs are compared as details: single values, such as one header of a call or one line of the
//! log. A detail's `receiver` is its kind of output, the [`Channel`]. One more detail counts the
//! outputs of a channel, and exists only if the release uses that channel.

use kctl_protocol::plural;
use kctl_protocol::rehearsal::{DifferenceKind, Severity};

use super::findings::{Cause, Change, Quote};
use super::messages::{self, Edit};
use super::upgrade::Upgrade;
use crate::details::{
    Details, MessageDetail, MessagePart, Receiver, find_message, list_all, split_outputs,
};
use crate::outputs::{Channel, LONG_WAIT_SECONDS, Outputs};
use crate::run::Call;

/// The outputs of one release for one request, or outside of requests.
pub(super) struct Side<'a> {
    pub outputs: &'a Outputs,
    /// The plugin's calls, whose `secrets` must be masked when the report quotes an output.
    pub calls: &'a [Call],
}

pub(super) fn compare(upgrade: &Upgrade<'_>, former: &Side<'_>, new: &Side<'_>) -> Vec<Change> {
    let comparison = Comparison {
        upgrade,
        former,
        new,
        former_details: &split_outputs(former.outputs),
        new_details: &split_outputs(new.outputs),
    };
    if comparison.differs_by_sampling() {
        return Vec::new();
    }
    let channels = Channel::ALL.into_iter();
    channels
        .flat_map(|channel| comparison.compare_channel(channel))
        .collect()
}

struct Comparison<'a> {
    upgrade: &'a Upgrade<'a>,
    former: &'a Side<'a>,
    new: &'a Side<'a>,
    former_details: &'a Details,
    new_details: &'a Details,
}

impl Comparison<'_> {
    /// Whether only one release has sent something, although the plugin sends for a random share of
    /// the requests. Its other outputs may follow from that, so nothing is compared.
    fn differs_by_sampling(&self) -> bool {
        let sporadic_in_former_runs = &self.upgrade.noise.details.optional;
        [Channel::Service, Channel::Udp].into_iter().any(|channel| {
            self.is_used_by_one_release(channel)
                && sporadic_in_former_runs.contains(&MessageDetail::count_of(channel))
        })
    }

    fn is_used_by_one_release(&self, channel: Channel) -> bool {
        let count = MessageDetail::count_of(channel);
        self.former_details.contains_key(&count) != self.new_details.contains_key(&count)
    }

    fn compare_channel(&self, channel: Channel) -> Vec<Change> {
        let count = MessageDetail::count_of(channel);
        let count_edit = self.find_edit(&count);
        if channel == Channel::Wait {
            return Vec::from_iter(self.compare_waits(count_edit));
        }
        if self.is_used_by_one_release(channel) {
            let change = count_edit.map(|edit| self.describe_new_or_lost_channel(channel, edit));
            return Vec::from_iter(change);
        }

        let mut changes = Vec::new();
        for detail in list_all(self.former_details, self.new_details) {
            if detail.receiver == count.receiver && *detail != count {
                let edit = self.find_edit(detail);
                changes.extend(edit.and_then(|edit| self.describe_content(channel, detail, edit)));
            }
        }
        // A change of the content explains a change of the count, so report the count only if the
        // content is equal.
        if changes.is_empty() && count_edit.is_some() {
            changes.push(self.describe_count(channel));
        }
        changes
    }

    /// `None` if the detail is equal, or varies even with the former release.
    fn find_edit(&self, detail: &MessageDetail) -> Option<Edit> {
        messages::find_edit(self.upgrade, detail, self.former_details, self.new_details)
    }

    fn compare_waits(&self, count_edit: Option<Edit>) -> Option<Change> {
        // The body of a wait is its duration.
        let seconds = MessageDetail {
            receiver: Receiver::Output(Channel::Wait),
            part: MessagePart::Body(String::new()),
        };
        let [former, new] = [self.former_details, self.new_details].map(|details| {
            details
                .get(&seconds)
                .and_then(|text| text.parse::<f64>().ok())
        });
        let text = match (former, new) {
            (None, Some(new)) if count_edit.is_some() => format!("the request now waits {new} s"),
            (Some(former), None) if count_edit.is_some() => {
                format!("the request no longer waits {former} s")
            }
            (Some(former), Some(new))
                if (new - former).abs() >= LONG_WAIT_SECONDS
                    && self.find_edit(&seconds).is_some() =>
            {
                format!("the request waits {new} s instead of {former} s")
            }
            _ => return None,
        };
        Some(Change {
            // Changes with equal causes share a line of the report. So all longer waits get one
            // line, and all shorter ones another.
            cause: Cause::Note(format!("wait {}", new > former), None),
            output: Some(seconds),
            // The caller decides whether a longer wait is harm.
            severity: if new.unwrap_or_default() - former.unwrap_or_default() >= LONG_WAIT_SECONDS {
                Severity::Warning
            } else {
                Severity::Note
            },
            ..Change::note(DifferenceKind::Wait, text, None)
        })
    }

    /// For a channel that only one release uses.
    fn describe_new_or_lost_channel(&self, channel: Channel, edit: Edit) -> Change {
        let details = match edit {
            Edit::Removed => self.former_details,
            Edit::Added | Edit::Changed => self.new_details,
        };
        let count = MessageDetail::count_of(channel);
        let mut lines = details.keys().filter(|detail| {
            detail.receiver == count.receiver && matches!(detail.part, MessagePart::Message(_))
        });
        let (kind, action) = match channel {
            Channel::Reordering => (DifferenceKind::Target, "reorders the query arguments"),
            Channel::Service => (DifferenceKind::Output, "calls a service"),
            Channel::Udp => (DifferenceKind::Output, "sends over UDP"),
            Channel::Dictionary => (DifferenceKind::Output, "writes to a shared dictionary"),
            Channel::Log | Channel::Wait => (DifferenceKind::Output, "logs"),
        };
        Change {
            quote: lines.next().and_then(|line| self.quote(line, edit)),
            output: Some(count),
            ..Change::note(kind, format!("it {} {action}", edit.adverb()), None)
        }
    }

    fn describe_content(
        &self,
        channel: Channel,
        detail: &MessageDetail,
        edit: Edit,
    ) -> Option<Change> {
        let change = match (&detail.part, edit) {
            // A line is split into its text (`Message`) and its words with digits (`Number`). If
            // the line comes or goes, report only the text.
            (MessagePart::Number(_), Edit::Added | Edit::Removed) => return None,
            (MessagePart::Message(_) | MessagePart::Number(_), _) => {
                let text = format!("{} {} a line", name_receiver(channel), edit.verb());
                Change {
                    quote: self.quote(detail, edit),
                    ..Change::note(DifferenceKind::Output, text, None)
                }
            }
            _ => Change {
                kind: DifferenceKind::Output,
                ..messages::describe(detail, edit, self.new_details)
            },
        };
        Some(Change {
            output: Some(detail.clone()),
            ..change
        })
    }

    /// For a channel that both releases use, so both have a count.
    fn describe_count(&self, channel: Channel) -> Change {
        let count = MessageDetail::count_of(channel);
        let [former, new] = [self.former_details, self.new_details]
            .map(|details| details[&count].parse::<usize>().unwrap_or_default());
        let noun = match channel {
            Channel::Service => "call",
            Channel::Udp => "datagram",
            Channel::Dictionary => "write",
            Channel::Log | Channel::Wait | Channel::Reordering => "line",
        };
        let receiver = name_receiver(channel);
        let text = format!(
            "{receiver} gets {} instead of {former}",
            plural::count(new, noun)
        );
        Change {
            // All higher counts share one line of the report, and all lower ones another.
            cause: Cause::Note(format!("{noun} {}", new > former), None),
            output: Some(count),
            ..Change::note(DifferenceKind::Output, text, None)
        }
    }

    fn quote(&self, detail: &MessageDetail, edit: Edit) -> Option<Quote> {
        let side = match edit {
            Edit::Removed => self.former,
            Edit::Added | Edit::Changed => self.new,
        };
        Some(Quote::Line {
            text: find_message(side.outputs, detail)?.into(),
            secrets: Vec::from_iter(side.calls.iter().flat_map(|call| call.secrets.clone())),
        })
    }
}

pub(super) fn name_receiver(channel: Channel) -> &'static str {
    match channel {
        Channel::Service => "a service",
        Channel::Udp => "a UDP peer",
        Channel::Dictionary => "a shared dictionary",
        Channel::Log => "the log",
        Channel::Wait | Channel::Reordering => "the upstream",
    }
}
