//! Splits what a plugin sends, writes and logs into details: named values that are compared one by
//! one. A line of a log or a metric mixes stable words with times and counts. So the line, with `N`
//! for its numbers, is one detail, and each number is another.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use kctl_kong_config::secret::signs::compile;
use regex::Regex;
use serde_json::Value;

use super::{Details, MessageDetail, MessagePart, Receiver, Splitter};
use crate::outputs::{Channel, Outputs, PluginOutput};
use crate::run::{Message, UpstreamRequest};

/// A batch may have thousands of lines, which mostly differ only in their numbers.
const MAX_LINES: usize = 200;
/// Bounds the memory, because the name of each number's detail contains the whole line.
const MAX_LINE_CHARS: usize = 1000;
/// Kong sets these fields of an entity to the time at which it read its declarative file.
const LOAD_TIMES: [&str; 2] = [".created_at", ".updated_at"];
/// A text that is compared in one piece. The parts of a JSON body have a path instead.
const WHOLE_BODY: MessagePart = MessagePart::Body(String::new());

static WORD: LazyLock<Regex> = LazyLock::new(|| compile(r"[A-Za-z0-9_-]+(?:\.[A-Za-z0-9_-]+)*"));
/// A word with a digit: a number, an id, a version or an address.
static NUMBER: LazyLock<Regex> =
    LazyLock::new(|| compile(r"[A-Za-z_-]*[0-9][A-Za-z0-9_-]*(?:\.[0-9][A-Za-z0-9_-]*)*"));

/// Splits all outputs into details, and adds the number of outputs of each channel. A detail that
/// several outputs share gets their distinct values. So a retry changes only that number.
pub(crate) fn split_outputs(outputs: &Outputs) -> Cow<'_, Details> {
    let outputs = match outputs {
        Outputs::Recorded(outputs) => outputs,
        // A file of `plugin try --save` stores only the details.
        Outputs::Restored(details) => return Cow::Borrowed(details),
    };
    let mut values = BTreeMap::<MessageDetail, BTreeSet<String>>::new();
    let mut counts = BTreeMap::<Channel, usize>::new();
    for output in outputs {
        *counts.entry(output.channel).or_default() += output.times;
        for (detail, value) in split_output(output) {
            values.entry(detail).or_default().insert(value);
        }
    }
    let values = values
        .into_iter()
        .map(|(detail, values)| (detail, Vec::from_iter(values).join(",")));
    let counts = counts
        .into_iter()
        .map(|(channel, count)| (MessageDetail::count_of(channel), count.to_string()));
    Cow::Owned(values.chain(counts).collect())
}

/// The first line of the outputs that has this detail.
pub(crate) fn find_message<'a>(outputs: &'a Outputs, detail: &MessageDetail) -> Option<&'a str> {
    let on_channel = outputs.list_recorded().iter();
    on_channel
        .filter(|output| detail.receiver == Receiver::Output(output.channel))
        .flat_map(|output| output.text.expose().lines().take(MAX_LINES))
        .find(|line| {
            let mut details = Details::new();
            Splitter::new(detail.receiver, &mut details).add_line(line);
            details.contains_key(detail)
        })
}

fn split_output(output: &PluginOutput) -> Details {
    let mut details = Details::new();
    let mut splitter = Splitter::new(Receiver::Output(output.channel), &mut details);
    let text = output.text.expose();
    if let Some((request, body)) = parse_request(output) {
        splitter.add_request(&request);
        splitter.add_text(body);
    } else if output.channel == Channel::Wait {
        // The text is only a number: the seconds for which the plugin slept.
        splitter.add(WHOLE_BODY, text);
    } else {
        if !output.address.is_empty() {
            splitter.add(MessagePart::Address, &output.address);
        }
        splitter.add_text(text);
    }
    details.retain(|detail, _| !is_load_time(&detail.part));
    details
}

fn is_load_time(part: &MessagePart) -> bool {
    matches!(part, MessagePart::Body(path) if LOAD_TIMES.iter().any(|end| path.ends_with(end)))
}

/// If the output is an HTTP request, returns its head and its body.
fn parse_request(output: &PluginOutput) -> Option<(UpstreamRequest, &str)> {
    let (head, body) = output.text.expose().split_once("\r\n\r\n")?;
    let mut lines = head.lines();
    let (method, rest) = lines.next()?.split_once(' ')?;
    let (path, _) = rest.rsplit_once(" HTTP/1")?;
    let headers = lines
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.to_lowercase(), value.trim().to_owned()));
    let request = UpstreamRequest {
        address: output.address.clone(),
        method: method.to_owned(),
        path: path.to_owned(),
        message: Message {
            headers: headers.collect(),
            body: Vec::new(),
        },
    };
    Some((request, body))
}

impl Splitter<'_> {
    fn add_text(&mut self, text: &str) {
        if let Ok(json @ (Value::Object(_) | Value::Array(_))) = serde_json::from_str(text) {
            self.add_json("$", &json);
        } else if text.contains(is_binary) {
            self.add(WHOLE_BODY, text);
        } else {
            for line in text.lines().take(MAX_LINES) {
                self.add_line(line);
            }
        }
    }

    /// A line may end with JSON, as those for syslog do.
    fn add_line(&mut self, line: &str) {
        let (start, rest) = line.split_at(line.find("{\"").unwrap_or(line.len()));
        match serde_json::from_str(rest) {
            Ok(json) => {
                self.add_json("$", &json);
                self.add_words(start);
            }
            Err(_) => self.add_words(line),
        }
    }

    /// Adds the masked line and its numbers. The line itself is the name of its detail, which needs
    /// no value.
    fn add_words(&mut self, line: &str) {
        // A chunk is the text between two spaces. Keep a list such as `a, b` in one chunk.
        let line = String::from_iter(line.chars().take(MAX_LINE_CHARS)).replace(", ", ",");
        // Drop positions in Lua files, because any edit of the code moves them.
        let chunks = Vec::from_iter(line.split(' ').filter(|chunk| !chunk.contains(".lua:")));
        let masked_line = mask_line(&chunks);
        if masked_line.is_empty() {
            return;
        }
        // The numbers in a log are mostly times and ids.
        if self.receiver != Receiver::Output(Channel::Log) {
            self.add_numbers(&chunks, &masked_line);
        }
        let receiver = self.receiver;
        let part = MessagePart::Message(masked_line);
        self.details
            .insert(MessageDetail { receiver, part }, String::new());
    }

    /// Adds each number under a name that says where it stands. The 5 in `request took 5` gets the
    /// name `after took in request took N`.
    fn add_numbers(&mut self, chunks: &[&str], masked_line: &str) {
        let mut previous = Cow::Borrowed("the start");
        for word in chunks.iter().flat_map(|chunk| list_words(chunk)) {
            let masked = mask_numbers(word);
            if masked != word {
                // A word with dots is a metric's name, and identifies the number without its line.
                let place = if previous.contains('.') {
                    format!("after {previous}")
                } else {
                    format!("after {previous} in {masked_line}")
                };
                self.add(MessagePart::Number(place), word);
            }
            previous = masked;
        }
    }
}

/// Joins the words of a line, with `N` for its numbers. The words of lists and pairs, such as
/// `a=1&b=2`, come last and sorted, because Lua walks a table in another order in each process.
fn mask_line(chunks: &[&str]) -> String {
    let mut words = Vec::new();
    let mut listed = BTreeSet::new();
    for chunk in chunks {
        let masked = list_words(chunk).map(mask_numbers);
        let separators = [',', ';', '&', '=', ':', '|'];
        if chunk.trim_end_matches(':').contains(separators) {
            listed.extend(masked);
        } else {
            words.extend(masked);
        }
    }
    words.extend(listed);
    words.join(" ")
}

fn is_binary(sign: char) -> bool {
    sign == char::REPLACEMENT_CHARACTER || (sign.is_control() && !sign.is_whitespace())
}

fn list_words(chunk: &str) -> impl Iterator<Item = &str> {
    WORD.find_iter(chunk).map(|word| word.as_str())
}

fn mask_numbers(word: &str) -> Cow<'_, str> {
    NUMBER.replace_all(word, "N")
}
