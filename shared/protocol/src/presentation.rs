//! Turns the API's views into text for people.
//!
//! A module belongs here if the terminal and the dashboard must word something the same way.
//! Layout and colours stay with each of them.
//!
//! - [`report`]: what a plan, a change, a problem and the status say, as lines.
//! - [`attention`]: the problems of a cluster, each with its fix.
//! - [`reach`]: on how many nodes a plugin runs now.
//! - [`preview`]: what a removal would do.
//! - [`operation_label`]: the number by which people and commands name an operation.
//! - [`operation_log`], [`evidence`]: what an operation did, and how it affected traffic.
//! - [`route_table`]: both releases on the plugin's routes.
//! - [`blind_spots`]: what kctl cannot see of requests.
//! - [`rehearsal_text`]: how a new release differs from the former one.
//! - [`suggestion`]: the commands inside hints and messages.
//! - [`spelling`]: the name that a misspelt one may mean.
//! - [`size`]: numbers of bytes.
//! - [`text`]: a text in one line or a limited width.
//! - [`word`], [`plural`]: symbols for states; nouns and verbs that agree with a number.

pub mod attention;
pub mod blind_spots;
pub mod evidence;
pub mod operation_label;
pub mod operation_log;
pub mod plural;
pub mod preview;
pub mod reach;
pub mod rehearsal_text;
pub mod report;
pub mod route_table;
pub mod size;
pub mod spelling;
pub mod suggestion;
pub mod text;
pub mod word;
