//! Finds the typos that Kong does not report when it loads a plugin: a near miss of a phase, of a
//! name in the PDK or of a field of the schema, a phase with wrong parameters, and a read of an
//! undefined global.
//!
//! The files are parsed into a [`Program`], and [`flow`] computes the values of its
//! expressions. A wrong warning is worse than a missing one, so any doubt means silence.

mod flow;
mod globals;
mod parameters;
mod pdk;
mod spelling;

use std::collections::{BTreeMap, BTreeSet};

use kctl_package::lua::{NameUse, NodeId, Program, Syntax, SyntaxKind, SyntaxNode, add_file};
use kctl_package::module_name;
use kctl_protocol::codes::Code;

use self::flow::{Flow, FlowValue};
use self::spelling::find_closest;
use super::job::{PluginJob, RawFinding};
use super::scan::PluginTexts;

/// Larger files are data or generated code.
const MAX_FILE_BYTES: usize = 256 << 10;

/// The fields that Kong adds to each configuration.
const ADDED_FIELDS: [&str; 10] = [
    "route_id",
    "service_id",
    "consumer_id",
    "consumer_group_id",
    "api_id",
    "plugin_instance_name",
    "__plugin_id",
    "__ws_id",
    "__key__",
    "__seq__",
];

/// Keys that schema.lua has without defining a field of that name.
const SCHEMA_KEYWORDS: [&str; 7] = [
    "name", "type", "fields", "elements", "keys", "values", "default",
];

/// The results of loading the plugin, from `lua/facts.lua`.
#[derive(Debug)]
pub struct LoadFacts {
    /// The files without syntax errors.
    pub valid_files: BTreeSet<String>,
    /// The globals that Kong or a file of the release sets.
    pub globals: BTreeSet<String>,
    /// The names in each record of the schema, by its path: `config.rules.*`. An array or a map
    /// has no names.
    pub fields: BTreeMap<String, BTreeSet<String>>,
}

/// `has_run` tells whether a file ran when the linter loaded the plugin.
pub fn find(
    job: &PluginJob,
    files: &[Vec<u8>],
    sources: &PluginTexts<'_>,
    facts: &LoadFacts,
    has_run: &dyn Fn(&str) -> bool,
) -> Vec<RawFinding> {
    let reachable = sources.reachable_files();
    let is_used = |file: &str| reachable.contains(file) || has_run(file);
    let (program, modules) = parse_files(job, files, facts, &is_used);

    let module_prefix = sources.module_prefix();
    let mut flow = Flow::solve(&program, modules, facts, &module_prefix);
    let mut findings = Vec::new();
    for node in &program.nodes {
        findings.extend(check_phase(&program, &mut flow, node));
    }
    findings.extend(parameters::check_phases(&program, &flow, facts));
    findings.extend(
        program
            .nodes
            .iter()
            .filter_map(|node| check_member(&program, &flow, facts, node)),
    );

    let has_computed_require = sources.has_computed_require(&reachable);
    // Check globals only in the plugin's own files that may run in Kong: tests and libraries are
    // written for other environments too. A computed `require` may reach any file.
    for nodes in program.nodes.chunk_by(|a, b| a.file == b.file) {
        let file = nodes[0].file;
        let may_run_in_kong = is_used(file) || (has_computed_require && !is_test(file));
        if is_own(file) && may_run_in_kong {
            findings.extend(globals::check_file(&program, &flow, facts, nodes));
        }
    }
    findings
}

/// Parses the plugin's own files and the libraries that it uses. Also returns, for each module, the
/// node that stands for the value which the module returns.
fn parse_files<'a>(
    job: &'a PluginJob,
    files: &'a [Vec<u8>],
    facts: &LoadFacts,
    is_used: &dyn Fn(&str) -> bool,
) -> (Program<'a>, BTreeMap<String, NodeId>) {
    let mut program = Program::default();
    let mut modules = BTreeMap::new();
    for (header, source) in job.files.iter().zip(files) {
        let file = header.path.as_str();
        let can_parse = facts.valid_files.contains(file) && source.len() <= MAX_FILE_BYTES;
        if can_parse && (is_own(file) || is_used(file)) {
            // The first node of a file stands for the value that the file returns.
            let first_node = program.nodes.len();
            match add_file(&mut program, file, source) {
                Syntax::Understood => {
                    modules.insert(module_name(file), first_node);
                }
                // The scopes of its variables may be wrong, so drop the whole file.
                Syntax::Guessed => program.nodes.truncate(first_node),
            }
        }
    }
    (program, modules)
}

/// Whether the file belongs to the plugin, and not to a library.
fn is_own(file: &str) -> bool {
    file.starts_with("kong/")
}

fn is_test(file: &str) -> bool {
    file.split(['/', '_', '.'])
        .any(|word| matches!(word, "spec" | "test" | "tests"))
}

/// Reports a definition such as `function Handler:acess(conf)`. It also makes `flow` treat that
/// function as the phase, so that the fields of `conf` are checked there too.
fn check_phase<'a>(
    program: &Program<'a>,
    flow: &mut Flow<'a>,
    node: &SyntaxNode<'a>,
) -> Option<RawFinding> {
    let SyntaxKind::Assignment { target, value, .. } = node.kind else {
        return None;
    };
    let SyntaxKind::Member { table, name, .. } = *program.kind(target) else {
        return None;
    };
    let handler = flow.find_handler(table)?;
    let phase = find_meant_phase(flow, handler, name)?;
    let is_function = flow
        .values(value)
        .iter()
        .any(|value| matches!(value, FlowValue::Function(_)));
    if !is_function || is_method_used(program, flow, name) {
        return None;
    }

    flow.add_phase(handler, name, phase);
    let message = format!("{name} is not a phase, so Kong never calls it; did you mean {phase}?");
    Some(RawFinding::at_line(
        Code::PHASE_MISSPELT,
        node.file,
        program.nodes[target].line,
        message,
    ))
}

/// The phase of which the handler's member `name` is a misspelling or an abbreviation.
fn find_meant_phase<'a>(
    flow: &Flow<'a>,
    handler: FlowValue<'a>,
    name: &str,
) -> Option<&'static str> {
    let is_private_on_purpose = name.starts_with('_');
    if is_private_on_purpose || pdk::PHASES.contains(&name) {
        return None;
    }
    if let Some(phase) = find_closest(name, pdk::PHASES) {
        return Some(phase);
    }
    // `init` means `init_worker`, unless the handler has that too. Then `init` is a helper.
    pdk::find_shortened_phase(name).filter(|phase| !flow.is_assigned(handler, phase))
}

/// Whether the plugin itself may call this function of its handler.
fn is_method_used(program: &Program<'_>, flow: &Flow<'_>, method: &str) -> bool {
    // An expression without known values may be anything, including the handler.
    let may_be_handler =
        |table: NodeId| flow.values(table).is_empty() || flow.find_handler(table).is_some();
    program.nodes.iter().any(|node| match node.kind {
        SyntaxKind::Member {
            table,
            name,
            access: NameUse::Read,
            ..
        } => name == method && may_be_handler(table),
        _ => false,
    })
}

/// Reports the read of a member that none of the possible tables has, if its name resembles one in
/// the PDK or in the schema.
fn check_member<'a>(
    program: &Program<'a>,
    flow: &Flow<'a>,
    facts: &LoadFacts,
    node: &SyntaxNode<'a>,
) -> Option<RawFinding> {
    let SyntaxKind::Member {
        table,
        name,
        access: NameUse::Read,
        ..
    } = node.kind
    else {
        return None;
    };
    // The expression may stand for several tables. One that may have the member is enough for
    // silence.
    let mut typo = None;
    for &table in flow.values(table) {
        match judge_member(program, flow, facts, table, name) {
            MemberVerdict::MayBeRight => return None,
            MemberVerdict::NotInLiteral => {}
            MemberVerdict::Misspelt { rule, message } => typo = Some((rule, message)),
        }
    }
    typo.map(|(rule, message)| RawFinding::at_line(rule, node.file, node.line, message))
}

/// What one of the possible tables says about the name of a member.
enum MemberVerdict {
    /// The table may have the member, or has none with a similar name.
    MayBeRight,
    /// A literal table lacks it, such as the fallback in `conf.redis or {}`. The others decide.
    NotInLiteral,
    Misspelt {
        rule: Code,
        message: String,
    },
}

fn judge_member<'a>(
    program: &Program<'a>,
    flow: &Flow<'a>,
    facts: &LoadFacts,
    table: FlowValue<'a>,
    name: &'a str,
) -> MemberVerdict {
    if flow.is_assigned(table, name) {
        return MemberVerdict::MayBeRight;
    }
    match table {
        FlowValue::Library(path) => match pdk::suggest(path, name) {
            Some(meant) => MemberVerdict::Misspelt {
                rule: Code::PDK_MISSPELT,
                message: format!("the PDK has no {path}.{name}; did you mean {meant}?"),
            },
            None => MemberVerdict::MayBeRight,
        },
        FlowValue::Config(path) => match suggest_field(program, facts, path, name) {
            Some(meant) => MemberVerdict::Misspelt {
                rule: Code::FIELD_MISSPELT,
                message: format!("the schema has no field {path}.{name}; did you mean {meant}?"),
            },
            None => MemberVerdict::MayBeRight,
        },
        // `ELEMENT` stands for computed keys, with which the table could have any member.
        FlowValue::Table(_) if !flow.is_assigned(table, flow::ELEMENT) => {
            MemberVerdict::NotInLiteral
        }
        _ => MemberVerdict::MayBeRight,
    }
}

/// The field that `name` most likely means in the record at `path`. `None` if `name` may be right,
/// or resembles no field.
fn suggest_field(
    program: &Program<'_>,
    facts: &LoadFacts,
    path: &str,
    name: &str,
) -> Option<String> {
    let fields = facts.fields.get(path)?;
    if fields.contains(name) || ADDED_FIELDS.contains(&name) {
        return None;
    }
    let meant = match find_closest(name, fields.iter().map(String::as_str)) {
        Some(similar) => similar.to_owned(),
        None => find_nested_field(facts, path, name)?,
    };
    (!is_conditional_field(program, facts, name)).then_some(meant)
}

/// `redis.host` for `redis_host`, if the record at `path` has that.
fn find_nested_field(facts: &LoadFacts, path: &str, name: &str) -> Option<String> {
    let (record, field) = name.split_once('_')?;
    let fields = facts.fields.get(&format!("{path}.{record}"))?;
    fields.contains(field).then(|| format!("{record}.{field}"))
}

/// Whether schema.lua defines the field in code that did not run, such as that for another Kong.
fn is_conditional_field(program: &Program<'_>, facts: &LoadFacts, field: &str) -> bool {
    // The search below looks for the name anywhere in schema.lua. It would mistake a keyword, or a
    // field of another record, for a definition that did not run.
    let is_in_other_record = facts.fields.values().any(|names| names.contains(field));
    if is_in_other_record || SCHEMA_KEYWORDS.contains(&field) {
        return false;
    }
    let defines_field = |node: &SyntaxNode<'_>| match node.kind {
        SyntaxKind::Member { name, access, .. } => name == field && access == NameUse::Write,
        _ => false,
    };
    program
        .nodes
        .iter()
        .any(|node| node.file.ends_with("/schema.lua") && defines_field(node))
}
