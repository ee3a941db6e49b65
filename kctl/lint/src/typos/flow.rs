//! Computes which values each expression of a [`Program`] may have. This follows the configuration
//! and the PDK through variables, tables, calls and modules, under any name.
//!
//! The order of statements does not count: a variable has all values that it ever gets. A *node* of
//! the syntax tree is evaluated again whenever a slot that it has read gets a new value.
//!
//! A *slot* holds the values of a node, or of a table's member. For example, Kong's call of
//! `access` writes `Config("config")` to the slot of the parameter `conf`. The node `conf.redis`
//! has read that slot, so it is evaluated again, and gets `Config("config.redis")`.

mod calls;

use std::collections::{BTreeMap, BTreeSet};

use kctl_package::lua::{NodeId, Program, SyntaxKind};

use super::LoadFacts;
use super::pdk;

/// Limit for the values of a slot, which bounds the work. Further ones become
/// [`FlowValue::Unknown`].
const MAX_VALUES: usize = 24;
/// A made-up member that stands for all computed keys, as in `t[key]`. `lua/facts.lua` uses it too.
pub const ELEMENT: &str = "*";
/// A made-up member with every function and table that the plugin stores in a table. A computed key
/// may select any of them, as in `policies[name].run(conf)`.
const DISPATCH: &str = "<dispatch>";
/// A made-up member that holds a table's metatable.
const METATABLE: &str = "<metatable>";
/// The path of the configuration in [`LoadFacts::fields`].
pub const CONFIG: &str = "config";

/// The members of libraries that [`Flow::call_library`] knows, and the tables that lead to them.
const FOLLOWED_MEMBERS: [&str; 5] = [
    "kong.tools.queue.enqueue",
    "ngx.timer",
    "ngx.timer.at",
    "ngx.timer.every",
    "kong.cache.get",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FlowValue<'a> {
    /// A global or a member of one, by its path: `kong.request`.
    Library(&'a str),
    /// The configuration or a part of it, by its path: `config.redis`.
    Config(&'a str),
    /// The argument of the phase `configure`: a list of configurations.
    ConfigList,
    /// The table that the constructor `{ … }` at this node creates.
    Table(NodeId),
    /// The function that this node defines.
    Function(NodeId),
    /// The result of this call of unknown code. The plugin may add members to it.
    Foreign(NodeId),
    Unknown,
}

impl FlowValue<'_> {
    pub const GLOBALS: Self = Self::Library("_G");
}

/// A place that holds values.
#[derive(Clone, Copy)]
enum Slot<'a> {
    Node(NodeId),
    Member(FlowValue<'a>, &'a str),
}

#[derive(Default)]
struct Contents<'a> {
    values: Vec<FlowValue<'a>>,
    /// The nodes to evaluate again when a value is added.
    readers: BTreeSet<NodeId>,
    /// Whether anything writes to the slot, even something without tracked values, such as a
    /// string.
    is_assigned: bool,
}

impl<'a> Contents<'a> {
    fn add(&mut self, value: FlowValue<'a>) {
        if self.values.contains(&value) {
            return;
        }
        if self.values.len() < MAX_VALUES {
            self.values.push(value);
        } else if !self.values.contains(&FlowValue::Unknown) {
            self.values.push(FlowValue::Unknown);
        }
    }
}

pub struct Flow<'a> {
    program: &'a Program<'a>,
    /// By module name, the node for the value that its file returns: a [`SyntaxKind::Result`].
    modules: BTreeMap<String, NodeId>,
    /// What the linter learned by loading the plugin, such as the fields of its schema.
    facts: &'a LoadFacts,
    /// `kong.plugins.NAME.`
    module_prefix: &'a str,
    /// The node for the value that handler.lua returns.
    handler: Option<NodeId>,
    /// The slot of each node.
    nodes: Vec<Contents<'a>>,
    /// The slot of each member, by table and name.
    members: BTreeMap<(FlowValue<'a>, &'a str), Contents<'a>>,
    /// The node that is being evaluated.
    current: NodeId,
    /// The nodes that must be evaluated, or evaluated again.
    pending: BTreeSet<NodeId>,
}

impl<'a> Flow<'a> {
    pub fn solve(
        program: &'a Program<'a>,
        modules: BTreeMap<String, NodeId>,
        facts: &'a LoadFacts,
        module_prefix: &'a str,
    ) -> Self {
        let mut flow = Self {
            program,
            facts,
            module_prefix,
            handler: modules.get(&format!("{module_prefix}handler")).copied(),
            modules,
            nodes: program.nodes.iter().map(|_| Contents::default()).collect(),
            members: BTreeMap::new(),
            current: 0,
            pending: (0..program.nodes.len()).collect(),
        };
        flow.settle();
        flow
    }

    /// Treats the handler's function `name`, a misspelling of `phase`, as if Kong called it in that
    /// phase. Its parameters then get their values, so its body can be checked too.
    pub fn add_phase(&mut self, handler: FlowValue<'a>, name: &'a str, phase: &str) {
        self.call_phase(handler, name, phase);
        self.settle();
    }

    /// Evaluates the pending nodes until no slot gets a new value.
    fn settle(&mut self) {
        while !self.pending.is_empty() {
            for node in std::mem::take(&mut self.pending) {
                self.current = node;
                let values = self.evaluate();
                self.write(Slot::Node(node), &values);
            }
        }
    }

    pub fn values(&self, node: NodeId) -> &[FlowValue<'a>] {
        &self.nodes[find_holder(self.program, node)].values
    }

    /// Whether the plugin sets this member anywhere.
    pub fn is_assigned(&self, table: FlowValue<'a>, name: &'a str) -> bool {
        self.members
            .get(&(table, name))
            .is_some_and(|member| member.is_assigned)
    }

    /// The values that the plugin assigns to `table.name`. If it assigns none, the values of `name`
    /// in the table's class, which is the `__index` of its metatable.
    pub fn list_assigned(&self, table: FlowValue<'a>, name: &'a str) -> Vec<FlowValue<'a>> {
        if self.is_assigned(table, name) {
            return self.list_own(table, name);
        }
        self.list_own(table, METATABLE)
            .into_iter()
            .flat_map(|metatable| self.list_own(metatable, "__index"))
            .flat_map(|class| self.list_own(class, name))
            .collect()
    }

    fn list_own(&self, table: FlowValue<'a>, name: &'a str) -> Vec<FlowValue<'a>> {
        let member = self.members.get(&(table, name));
        member
            .map(|member| member.values.clone())
            .unwrap_or_default()
    }

    /// The values that handler.lua may return.
    pub fn list_handlers(&self) -> &[FlowValue<'a>] {
        self.handler.map_or(&[], |handler| self.values(handler))
    }

    /// The handler's table, if `node` may be that.
    pub fn find_handler(&self, node: NodeId) -> Option<FlowValue<'a>> {
        let handlers = self.list_handlers();
        self.values(node)
            .iter()
            .copied()
            .find(|value| *value != FlowValue::Unknown && handlers.contains(value))
    }

    fn contents_mut(&mut self, slot: Slot<'a>) -> &mut Contents<'a> {
        match slot {
            Slot::Node(node) => &mut self.nodes[find_holder(self.program, node)],
            Slot::Member(table, name) => self.members.entry((table, name)).or_default(),
        }
    }

    /// Returns the slot's values, and has the current node evaluated again when it gets more.
    fn read(&mut self, slot: Slot<'a>) -> Vec<FlowValue<'a>> {
        let reader = self.current;
        let contents = self.contents_mut(slot);
        contents.readers.insert(reader);
        contents.values.clone()
    }

    fn write(&mut self, slot: Slot<'a>, values: &[FlowValue<'a>]) {
        // Unknown tables are different tables, so they share no members.
        if matches!(slot, Slot::Member(FlowValue::Unknown, _)) {
            return;
        }
        let contents = self.contents_mut(slot);
        contents.is_assigned = true;
        let old_count = contents.values.len();
        for &value in values {
            contents.add(value);
        }
        if contents.values.len() > old_count {
            let readers = std::mem::take(&mut contents.readers);
            self.pending.extend(readers);
        }
    }

    fn copy(&mut self, from: NodeId, to: Slot<'a>) {
        let values = self.read(Slot::Node(from));
        self.write(to, &values);
    }

    /// Applies `step` to each value of the slot, and joins the results.
    fn follow(
        &mut self,
        slot: Slot<'a>,
        step: impl Fn(&mut Self, FlowValue<'a>) -> Vec<FlowValue<'a>>,
    ) -> Vec<FlowValue<'a>> {
        let values = self.read(slot);
        values
            .into_iter()
            .flat_map(|value| step(self, value))
            .collect()
    }

    /// Returns the values of the current node, and carries out its assignments and calls.
    fn evaluate(&mut self) -> Vec<FlowValue<'a>> {
        let node = self.current;
        match *self.program.kind(node) {
            SyntaxKind::Unknown => vec![FlowValue::Unknown],
            SyntaxKind::Table => vec![FlowValue::Table(node)],
            SyntaxKind::Function { .. } => vec![FlowValue::Function(node)],
            SyntaxKind::Global { name, .. } => self.read_member(FlowValue::GLOBALS, name),
            SyntaxKind::Member { table, name, .. } => self
                .follow(Slot::Node(table), |flow, table| {
                    flow.read_member(table, name)
                }),
            // `table[key]`
            SyntaxKind::Element { table, .. } => self.follow(Slot::Node(table), |flow, table| {
                let mut values = flow.read_member(table, ELEMENT);
                values.extend(flow.read(Slot::Member(table, DISPATCH)));
                values
            }),
            // `left or right`
            SyntaxKind::Either(left, right) => [left, right]
                .map(|side| self.read(Slot::Node(side)))
                .concat(),
            SyntaxKind::Call {
                function,
                ref arguments,
            } => self.evaluate_call(function, arguments),
            SyntaxKind::Assignment { target, value, .. } => {
                self.assign(target, value);
                Vec::new()
            }
            // Kong calls the phases of the table that handler.lua returns.
            SyntaxKind::Result if self.handler == Some(node) => {
                self.call_all_phases(node);
                Vec::new()
            }
            // Assignments, calls and `return` write to the slots of these nodes.
            SyntaxKind::Result | SyntaxKind::Local { .. } => Vec::new(),
            // The analysis does not track the values of these nodes.
            SyntaxKind::Other
            | SyntaxKind::Text(_)
            | SyntaxKind::Concat(_)
            | SyntaxKind::Nil
            | SyntaxKind::Varargs => Vec::new(),
            // These share the slot of another node; see `find_holder`.
            SyntaxKind::LocalUse { .. } | SyntaxKind::Parentheses(_) | SyntaxKind::Both(..) => {
                Vec::new()
            }
        }
    }

    fn assign(&mut self, target: NodeId, value: NodeId) {
        match *self.program.kind(target) {
            SyntaxKind::Global { name, .. } => {
                self.copy(value, Slot::Member(FlowValue::GLOBALS, name))
            }
            SyntaxKind::Element { table, .. } => self.assign_member(table, ELEMENT, value),
            SyntaxKind::Member { table, name, .. } => self.assign_member(table, name, value),
            _ => self.copy(value, Slot::Node(target)),
        }
    }

    fn assign_member(&mut self, table: NodeId, name: &'a str, value: NodeId) {
        let mut dispatch_targets = self.read(Slot::Node(value));
        dispatch_targets
            .retain(|value| matches!(value, FlowValue::Function(_) | FlowValue::Table(_)));
        for table in self.read(Slot::Node(table)) {
            self.write(Slot::Member(table, DISPATCH), &dispatch_targets);
            self.copy(value, Slot::Member(table, name));
        }
    }

    fn read_member(&mut self, table: FlowValue<'a>, name: &'a str) -> Vec<FlowValue<'a>> {
        let mut values = self.read(Slot::Member(table, name));
        values.extend(self.read_inherited_member(table, name));
        values.extend(self.find_predefined_member(table, name));
        values
    }

    /// A table inherits from the `__index` of its metatable.
    fn read_inherited_member(&mut self, table: FlowValue<'a>, name: &'a str) -> Vec<FlowValue<'a>> {
        let mut values = Vec::new();
        for metatable in self.read(Slot::Member(table, METATABLE)) {
            for class in self.read(Slot::Member(metatable, "__index")) {
                values.extend(self.read(Slot::Member(class, name)));
            }
        }
        values
    }

    /// The member's value if the plugin does not set it. The plugin's own tables have none.
    fn find_predefined_member(&self, table: FlowValue<'a>, name: &'a str) -> Option<FlowValue<'a>> {
        match table {
            FlowValue::Table(_) | FlowValue::Function(_) => None,
            FlowValue::GLOBALS => Some(FlowValue::Library(name)),
            FlowValue::Library(path) => Some(find_library_member(path, name)),
            FlowValue::Config(path) => Some(self.find_config_member(path, name)),
            FlowValue::ConfigList => Some(FlowValue::Config(CONFIG)),
            FlowValue::Foreign(_) | FlowValue::Unknown => Some(FlowValue::Unknown),
        }
    }

    /// The schema's field `name` below `path`, else the element of an array or map at `path`.
    fn find_config_member(&self, path: &str, name: &str) -> FlowValue<'a> {
        let facts: &'a LoadFacts = self.facts;
        for member in [name, ELEMENT] {
            let member_path = format!("{path}.{member}");
            if let Some((member_path, _)) = facts.fields.get_key_value(&member_path) {
                return FlowValue::Config(member_path);
            }
        }
        FlowValue::Unknown
    }
}

/// The node whose slot holds the values of `node`. All uses of a variable share one slot.
fn find_holder(program: &Program<'_>, mut node: NodeId) -> NodeId {
    loop {
        node = match *program.kind(node) {
            SyntaxKind::LocalUse { local, .. } => local,
            SyntaxKind::Parentheses(inner) => inner,
            // Only the last operand of `and` can be the result and have members.
            SyntaxKind::Both(_, last) => last,
            _ => return node,
        };
    }
}

/// Of the members of libraries, only the PDK's tables and the [`FOLLOWED_MEMBERS`] are tracked.
fn find_library_member(path: &str, name: &str) -> FlowValue<'static> {
    let member_path = format!("{path}.{name}");
    pdk::list_tables()
        .chain(FOLLOWED_MEMBERS)
        .find(|tracked_path| *tracked_path == member_path)
        .map_or(FlowValue::Unknown, FlowValue::Library)
}
