//! The doctor's checks: pure functions from [`DoctorFacts`] to findings, one file for each family.
//! They only report problems; [`super::causes`] links them to each other.
#![deny(clippy::disallowed_methods)]

pub(super) mod conf;
mod database;
mod effect;
mod files;
mod loading;
mod lua_path;
mod misplaced;
mod processes;
mod running_kong;
mod servers;
mod surroundings;
mod values;
mod wrong_list_key;

use super::{DoctorFacts, DoctorFinding};

pub fn all(facts: &DoctorFacts) -> Vec<DoctorFinding> {
    // Without a supported version of Kong, no other fact was gathered.
    if facts.has_unsupported_version() {
        return surroundings::check(facts);
    }
    let families = [
        surroundings::check,
        conf::check,
        values::check,
        lua_path::check,
        effect::check,
        database::check,
        files::check,
        servers::check,
        loading::check,
        processes::check,
        running_kong::check,
    ];
    families.iter().flat_map(|check| check(facts)).collect()
}
