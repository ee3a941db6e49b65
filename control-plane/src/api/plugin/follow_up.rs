//! Writes the note about what the user has to do after an operation. For a removal, it names the
//! tables that the plugin's migrations have created, because neither Kong nor kctl drops them.

use kctl_admission::follow_up::remaining_steps_note;
use kctl_protocol::digest::Digest;
use kctl_state::state::operation::{Operation, OperationKind};
use kctl_storage::artifacts::{Artifacts, outline};

use crate::api::LocalMember;

/// What the user has to do after the operation has succeeded.
pub(in crate::api) async fn write_note(
    member: &LocalMember,
    artifacts: &Artifacts,
    operation: &Operation,
) -> String {
    if operation.policy.rehearsal_only {
        return String::new();
    }
    let steps = member.view(|sources| remaining_steps_note(sources, operation));
    if operation.kind != OperationKind::Remove {
        return steps;
    }
    let tables = find_tables(artifacts, &operation.release).await;
    if tables.is_empty() {
        return steps;
    }
    format!(
        "{steps}Kong keeps the tables of {} and their rows: {}. Drop them once you no longer need \
         them.",
        operation.plugin,
        tables.join(", ")
    )
}

/// The tables that the release's migrations create; none if its artifact cannot be read.
async fn find_tables(artifacts: &Artifacts, release: &Digest) -> Vec<String> {
    let Ok(blob) = artifacts.get(release).await else {
        return Vec::new();
    };
    let Ok(package) = outline(blob).await else {
        return Vec::new();
    };
    let mut tables = Vec::new();
    for (_, content) in package
        .installed_files()
        .filter(|(path, _)| path.contains("/migrations/"))
    {
        for name in parse_created_tables(&String::from_utf8_lossy(content)) {
            if !tables.contains(&name) {
                tables.push(name);
            }
        }
    }
    tables
}

/// Names after `CREATE TABLE` and `CREATE TABLE IF NOT EXISTS`.
fn parse_created_tables(sql: &str) -> Vec<String> {
    let mut words = sql
        .split(|c: char| c.is_whitespace() || c == '(')
        .filter(|word| !word.is_empty());
    let mut tables = Vec::new();
    while let Some(word) = words.next() {
        let is_create_table = word.eq_ignore_ascii_case("create")
            && words
                .next()
                .is_some_and(|next| next.eq_ignore_ascii_case("table"));
        if !is_create_table {
            continue;
        }
        let name =
            words.find(|word| !["if", "not", "exists"].contains(&word.to_lowercase().as_str()));
        tables.extend(name.map(|name| name.trim_matches('"').to_owned()));
    }
    tables
}

#[cfg(test)]
mod tests {
    use super::parse_created_tables;

    #[test]
    fn tables_are_found_in_the_sql_of_migrations() {
        let text = "up = [[ CREATE TABLE IF NOT EXISTS \"a_b\" (\"id\" UUID);\n\
            create table c(id int);\n\
            CREATE INDEX IF NOT EXISTS x ON a_b (id); ]]";
        assert_eq!(parse_created_tables(text), ["a_b", "c"]);
        assert!(parse_created_tables("return { '000_base' }").is_empty());
    }
}
