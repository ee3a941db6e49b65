//! The input of a random command sequence: a [`Setup`] of Kong, and the [`Command`]s that a user
//! runs on it. A script comes from a seed, or from text such as:
//!
//! ```text
//! postgres cluster lua few-routes websockets
//! install set-key install undo
//! ```
//!
//! `word_enum!` gives each variant its word in that text.

use std::fmt;
use std::ops::Range;

use kctl_protocol::word_enum;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::{Config, RngSeed, TestRunner};

use super::model::Model;

word_enum! {
    /// Where Kong keeps its configuration.
    pub enum Store {
        Postgres = "postgres",
        DbLess = "db-less",
        Hybrid = "hybrid",
        /// Another tool posts the whole configuration, as the ingress controller does.
        Posted = "posted",
    }
}

impl Store {
    /// Whether proxies keep their stored values across a reload, and so get no default of a new
    /// optional field.
    pub fn is_cached(self) -> bool {
        matches!(self, Self::Hybrid | Self::Posted)
    }

    pub fn has_database(self) -> bool {
        matches!(self, Self::Postgres | Self::Hybrid)
    }
}

word_enum! {
    /// Whether kctl works through a control plane and agents, or with `--local`.
    pub enum Control {
        Cluster = "cluster",
        Local = "local",
    }
}

word_enum! {
    pub enum Language {
        Lua = "lua",
        Go = "go",
    }
}

word_enum! {
    pub enum Routes {
        Few = "few-routes",
        Thousand = "1000-routes",
    }
}

word_enum! {
    pub enum Connections {
        Short = "short-requests",
        /// A client opens a websocket before each change of the release, and keeps it open.
        Websockets = "websockets",
    }
}

word_enum! {
    /// Which users own Kong's files and run its master process.
    pub enum Layout {
        /// The user of the test owns and runs everything.
        OneUser = "one-user",
        /// Kong's package, with a master that is root.
        Packaged = "packaged",
        /// Kong's package, with a master that is Kong's user.
        Rootless = "rootless",
    }
}

word_enum! {
    /// New commands go after `Restart`, so that the fixed seeds keep their scripts.
    #[derive(PartialOrd, Ord)]
    pub enum Command {
        /// Installs a new release, with the same schema.
        Install = "install",
        /// The same with `--priority`, and in Go with `--server-args`.
        InstallWithOptions = "install-with-options",
        /// Upgrades to a schema that gains or loses the field `extra`.
        ChangeSchema = "change-schema",
        /// The release throws on every request, under traffic. It is not rehearsed.
        InstallThrowing = "install-throwing",
        /// The release throws on every request, and its rehearsal stops it.
        FailRehearsal = "fail-rehearsal",
        /// `--dry-run --rehearse` of a throwing release, under the version of the next command.
        DryRun = "dry-run",
        /// `kctl plugin try` of a new release.
        Try = "try",
        /// The release fails when Kong starts it.
        InstallBroken = "install-broken",
        /// A throwing release reaches all nodes unchecked, and the user undoes it.
        HarmAndUndo = "harm-and-undo",
        /// An install pauses after its first wave, and the user aborts it.
        CanaryAndAbort = "canary-and-abort",
        /// An undo pauses after its first wave, and the user aborts it.
        UndoAndAbort = "undo-and-abort",
        /// A removal stops after it has deleted the configurations, and the user aborts it.
        DetachAndAbort = "detach-and-abort",
        /// Sets the plugin's field `word` on the route with traffic.
        SetKey = "set-key",
        /// Sets `word` on the route without traffic.
        SetIdleKey = "set-idle-key",
        /// Deletes the configuration of the route without traffic.
        DeleteIdleConfig = "delete-idle-config",
        SetExtra = "set-extra",
        ResetExtra = "reset-extra",
        /// Another tool configures the plugin on a route, through the Admin API.
        ConfigureByHand = "configure-by-hand",
        /// Applies a new file, with a new release and new values.
        Apply = "apply",
        /// Applies the oldest file again.
        ApplyFormer = "apply-former",
        /// Applies a file without the plugin, with `--prune-plugins`.
        ApplyEmpty = "apply-empty",
        /// Deletes every release that is not needed.
        Prune = "prune",
        Disable = "disable",
        Enable = "enable",
        Remove = "remove",
        /// `kctl undo ID` of the last change of the main plugin's release.
        Undo = "undo",
        /// `kctl undo --to ID --plugin NAME`, with the first install of the main plugin.
        UndoToFirst = "undo-to-first",
        Restart = "restart",
        /// Upgrades to a schema with a default that a cached configuration would lack.
        AddOptionalDefault = "add-optional-default",
        /// Applies new releases and keys of both neighbours.
        ApplyNeighbours = "apply-neighbours",
        /// One `apply` changes releases and a key, and removes the right plugin.
        ApplyMixed = "apply-mixed",
        /// `apply-mixed` if that is possible, else `apply-neighbours`; a signal interrupts it.
        InterruptApply = "interrupt-apply",
        SetRightKey = "set-right-key",
        /// Sets a value that throws under traffic, with `--accept rehearsal`. kctl undoes it.
        SetThrowingKey = "set-throwing-key",
        /// Sets a value that does not throw until `trigger-and-fix`.
        SetLatentKey = "set-latent-key",
        /// Applies new keys, and a release that does not throw until `trigger-and-fix`.
        ApplyLatent = "apply-latent",
        /// Clients make a latent flaw throw, and the user runs the fix that `status` prints.
        TriggerAndFix = "trigger-and-fix",
        /// A new key locks clients out, and the user runs `kctl config accept`.
        DenyAndAccept = "deny-and-accept",
        History = "history",
        /// `kctl undo` without an id.
        UndoNewest = "undo-newest",
        /// `kctl undo ID`, which must keep the later changes.
        UndoOlder = "undo-older",
        /// `kctl undo ID`, which kctl must reject.
        UndoRejected = "undo-rejected",
        /// `kctl undo ID --dry-run` of any change.
        PlanUndo = "plan-undo",
        /// A signal interrupts the undo of the newest change.
        InterruptUndo = "interrupt-undo",
        /// A throwing release passes with `--accept rehearsal`, and the check on traffic stops it.
        AcceptRehearsal = "accept-rehearsal",
        /// Sets a value that throws on an idle route, and its rehearsal stops it.
        FailConfigRehearsal = "fail-config-rehearsal",
        /// `kctl diff --rehearse` of a new release with a value that throws.
        RehearseDiff = "rehearse-diff",
        /// Installs a release again after its rescue, which kctl must reject.
        InstallRescued = "install-rescued",
        /// Another tool edits the shared configuration, and the user runs commands that only read.
        /// The edit stays during later commands. From here on, each command has a second writer.
        EditByHand = "edit-by-hand",
        DisableByHand = "disable-by-hand",
        /// After an edit, the user runs the fix that `status` prints.
        EditAndRestore = "edit-and-restore",
        /// The same after a deletion. Without a database, an agent needs no fix.
        DeleteAndRestore = "delete-and-restore",
        ApplyOverEdit = "apply-over-edit",
        /// The user sets a field, the other tool edits another, and the user runs `kctl undo`.
        UndoBesideEdit = "undo-beside-edit",
        /// Both write the same field. The undo stops, and the user runs the command in its hint.
        UndoOverEdit = "undo-over-edit",
        /// The same after the other tool has deleted the configuration.
        UndoAfterDeletion = "undo-after-deletion",
        /// The same for a creation, after kctl has deleted the configuration and created it again.
        UndoAfterRecreation = "undo-after-recreation",
        UndoAfterRecreationByHand = "undo-after-recreation-by-hand",
        /// Two users run `kctl config set` at the same time, for different fields.
        SetConcurrently = "set-concurrently",
        /// The user sets the fields that Kong rewrites or generates.
        SetRewritten = "set-rewritten",
        /// The same, and then the user runs `kctl undo`.
        UndoRewritten = "undo-rewritten",
        /// The other tool first rotates one of these values, so the undo stops.
        UndoOverRotation = "undo-over-rotation",
        /// The other tool sets these fields, and the user undoes an edit of another field.
        UndoBesideRotation = "undo-beside-rotation",
        /// The other tool creates the configuration, and the user adopts it.
        AdoptCreation = "adopt-creation",
    }
}

/// The commands that a random script may have.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Repertoire {
    /// See [`Command::is_basic`].
    Basic,
    /// The commands with a second writer, and a few that reload Kong or prune between them.
    OtherWriters,
    All,
}

impl Repertoire {
    fn has(self, command: Command) -> bool {
        match self {
            Self::Basic => command.is_basic(),
            Self::OtherWriters => {
                command >= Command::EditByHand
                    || matches!(
                        command,
                        Command::Install | Command::Apply | Command::Restart
                    )
            }
            Self::All => true,
        }
    }
}

impl Command {
    /// Whether the command needs neither the neighbours nor the history of changes.
    pub fn is_basic(self) -> bool {
        self <= Self::Restart
    }

    /// Whether the command begins without the shared configuration. The others begin with it.
    pub fn creates_shared_config(self) -> bool {
        matches!(
            self,
            Self::UndoAfterRecreation | Self::UndoAfterRecreationByHand | Self::AdoptCreation
        )
    }

    /// How likely the command is. Bugs in undos and rollbacks show only after a history of
    /// configurations and schemas, so the commands that build one are preferred.
    fn weight(self) -> usize {
        match self {
            Self::TriggerAndFix => 8,
            Self::Undo | Self::SetExtra | Self::UndoOlder => 4,
            Self::Enable
            | Self::SetKey
            | Self::ChangeSchema
            | Self::AddOptionalDefault
            | Self::ApplyNeighbours
            | Self::ApplyLatent
            | Self::EditByHand => 3,
            Self::Apply
            | Self::ApplyMixed
            | Self::InterruptApply
            | Self::InterruptUndo
            | Self::SetRightKey
            | Self::SetThrowingKey
            | Self::SetLatentKey
            | Self::UndoNewest
            | Self::UndoRejected
            | Self::InstallRescued
            | Self::ApplyFormer
            | Self::InstallThrowing
            | Self::UndoOverRotation
            | Self::Remove => 2,
            _ => 1,
        }
    }
}

/// The kind of gateway that a script runs on.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Setup {
    pub store: Store,
    pub control: Control,
    pub language: Language,
    pub routes: Routes,
    pub connections: Connections,
    pub layout: Layout,
}

impl Setup {
    /// Each choice cycles with the seed, and the periods are coprime. So neighbouring seeds differ
    /// in several choices, and 60,060 seeds cover every combination.
    fn from_seed(seed: u64) -> Self {
        // `--local` changes one Kong, and hybrid mode has two.
        let (store, control) = match seed % 5 {
            _ if seed % 13 >= 11 => (Store::Posted, Control::Cluster),
            0 => (Store::Postgres, Control::Cluster),
            1 => (Store::DbLess, Control::Local),
            2 => (Store::Hybrid, Control::Cluster),
            3 => (Store::DbLess, Control::Cluster),
            _ => (Store::Postgres, Control::Local),
        };
        Self {
            store,
            control,
            language: if seed % 4 == 3 {
                Language::Go
            } else {
                Language::Lua
            },
            routes: if seed % 7 == 1 {
                Routes::Thousand
            } else {
                Routes::Few
            },
            connections: if seed % 3 == 2 {
                Connections::Short
            } else {
                Connections::Websockets
            },
            layout: match seed % 11 {
                1 | 4 | 9 => Layout::OneUser,
                0 | 3 | 6 | 8 => Layout::Packaged,
                _ => Layout::Rootless,
            },
        }
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            store,
            control,
            language,
            routes,
            connections,
            layout,
        } = self;
        write!(
            f,
            "{store} {control} {language} {routes} {connections} {layout}"
        )
    }
}

#[derive(Clone, Debug, PartialEq)]
pub struct Script {
    pub setup: Setup,
    pub commands: Vec<Command>,
}

impl Script {
    /// Draws commands by their weight, until `length` of them were possible in that order.
    pub fn random(seed: u64, length: usize, repertoire: Repertoire) -> Self {
        let mut runner = TestRunner::new(Config {
            rng_seed: RngSeed::Fixed(seed),
            ..Config::default()
        });
        let weighted = Command::ALL
            .iter()
            .filter(|command| repertoire.has(**command))
            .flat_map(|command| vec![*command; command.weight()]);
        let strategy = select(Vec::from_iter(weighted));
        let random = std::iter::repeat_with(|| strategy.new_tree(&mut runner).unwrap().current());

        let setup = Setup::from_seed(seed);
        Self {
            setup,
            commands: keep_possible(setup, random).take(length).collect(),
        }
    }

    /// Reads the words of a [`Setup`], and then those of commands. `#` begins a comment.
    pub fn parse(text: &str) -> Self {
        let lines = text
            .lines()
            .map(|line| line.split('#').next().unwrap_or_default());
        let words: Vec<&str> = lines.flat_map(str::split_whitespace).collect();
        let [store, control, language, routes, connections, commands @ ..] = &words[..] else {
            panic!(
                "a script begins with a gateway, such as: {}",
                Setup::from_seed(0)
            );
        };

        // The layout is optional.
        let layout = commands.first().and_then(|word| Layout::parse(word));
        let commands = if layout.is_some() {
            &commands[1..]
        } else {
            commands
        };
        let setup = Setup {
            store: Store::parse(store).expect(store),
            control: Control::parse(control).expect(control),
            language: Language::parse(language).expect(language),
            routes: Routes::parse(routes).expect(routes),
            connections: Connections::parse(connections).expect(connections),
            layout: layout.unwrap_or(Layout::OneUser),
        };
        Self {
            setup,
            commands: commands
                .iter()
                .map(|word| Command::parse(word).expect(word))
                .collect(),
        }
    }

    /// Says how often the script has each command, such as "3 install, 1 undo".
    pub fn describe_counts(&self) -> String {
        let mut commands = self.commands.clone();
        commands.sort();
        let counts = commands
            .chunk_by(|a, b| a == b)
            .map(|same| format!("{} {}", same.len(), same[0]));
        Vec::from_iter(counts).join(", ")
    }

    /// The candidates for shrinking: scripts that omit consecutive commands but keep the last one.
    /// The longest omissions come first.
    pub fn shrink_candidates(&self) -> impl Iterator<Item = Self> {
        let gaps = list_gaps(self.commands.len() - 1);
        gaps.into_iter()
            .map(|gap| self.without_commands(gap))
            .filter(|script| script.commands.last() == self.commands.last())
    }

    /// This script without the commands in `gap`, and without those that then become impossible.
    fn without_commands(&self, gap: Range<usize>) -> Self {
        let mut commands = self.commands.clone();
        commands.drain(gap);
        Self {
            setup: self.setup,
            commands: keep_possible(self.setup, commands.into_iter()).collect(),
        }
    }
}

/// Divides `0..count` into halves, then into quarters, and so on, each time from the end. For a
/// count of 4, the ranges are `2..4`, `0..2`, `3..4`, `2..3`, `1..2` and `0..1`.
fn list_gaps(count: usize) -> Vec<Range<usize>> {
    let mut gaps = Vec::new();
    let mut gap_length = count.div_ceil(2).max(1);
    while gap_length > 0 {
        for end in (1..=count).rev().step_by(gap_length) {
            gaps.push(end.saturating_sub(gap_length)..end);
        }
        gap_length /= 2;
    }
    gaps
}

/// Skips each command that makes no sense after the earlier ones.
fn keep_possible(
    setup: Setup,
    commands: impl Iterator<Item = Command>,
) -> impl Iterator<Item = Command> {
    let mut model = Model::new(setup);
    commands.filter(move |command| {
        let is_possible = model.allows(*command);
        if is_possible {
            model.advance(*command);
        }
        is_possible
    })
}
