//! Moves a plugin's modules to another name, and changes the strings that refer to them.
//!
//! Modules beside the plugin stay shared between instances, unless they refer to the plugin. Those move into its directory.

use std::collections::{BTreeMap, BTreeSet};

use kctl_package::{DECLARATION, LoadedPackage, Package, Scan, Token};
use kctl_shared::fault::Fault;
use kctl_shared::name::PluginName;

use super::expression::{Piece, Place, head};
use super::reader::{Argument, Chunk, Names, file_of, read};
use super::{Changes, edit, rebuild, unsupported, wrap};

const ROOT: &str = "kong.plugins.";
/// The directory in the instance for modules that lay beside the plugin.
const MOVED: &str = "_modules";
const WRITE_IT_OUT: &str = "write the module's name as a string that begins with kong.plugins.NAME, or derive it from `...`";

/// (path relative to a Lua root, content)
type Files = Vec<(String, Vec<u8>)>;
/// At each place: how many bytes to delete, and what to insert.
type Edits = BTreeMap<Place, (usize, String)>;

pub(super) fn rename(mut loaded: LoadedPackage, new: &PluginName) -> Result<LoadedPackage, Fault> {
    let changes = Changes::of(&loaded.package);
    let package = as_written(&loaded.package)?;
    let files: Files = package
        .placed()
        .map(|(path, bytes)| (path, bytes.to_vec()))
        .collect();
    let chunks: Vec<Chunk<'_>> = files.iter().map(Chunk::new).collect();
    let old = package.plugin.as_str();
    let own = package.files.len();
    let plan = Plan {
        old,
        new: new.as_str(),
        own,
        names: read(&chunks),
        chunks: &chunks,
        origins: &loaded.origins,
    };

    plan.can_follow()?;
    // A constant with the plugin's name stays if it also names something that keeps its name, such as a dictionary.
    let renamed = plan
        .apply(plan.constants())
        .or_else(|_| plan.apply(Edits::new()))?;

    for (placed, _) in &mut loaded.origins {
        if let Some(file) = files.iter().position(|(path, _)| path == placed) {
            placed.clone_from(&renamed[file].0);
        }
    }
    let original = changes
        .original
        .or_else(|| Some(old.to_owned()))
        .filter(|name| name != new.as_str());
    let changes = Changes {
        original,
        ..changes
    };
    let package = rebuild(&package, new, renamed)
        .and_then(|new| edit(&new, "handler", |s| wrap::handler(s, &changes)));
    Ok(LoadedPackage {
        package: package?,
        ..loaded
    })
}

/// The package without the code that an earlier `--as` or `--priority` added.
fn as_written(package: &Package) -> Result<Package, Fault> {
    edit(
        &edit(package, "handler", |source| wrap::handler_parts(source).0)?,
        "schema",
        wrap::schema_as_written,
    )
}

struct Plan<'a> {
    old: &'a str,
    new: &'a str,
    /// How many of the files are the plugin's own; the modules beside it follow.
    own: usize,
    chunks: &'a [Chunk<'a>],
    names: Vec<Names<'a>>,
    origins: &'a [(String, String)],
}

impl<'a> Plan<'a> {
    /// All arguments of `require`, each with the number of its file.
    fn modules(&self) -> impl Iterator<Item = (usize, &Argument<'a>)> {
        self.names
            .iter()
            .enumerate()
            .flat_map(|(file, names)| names.modules.iter().map(move |m| (file, m)))
    }

    fn is_own(&self, module: &str) -> bool {
        self.mentions(module.as_bytes()).next() == Some(ROOT.len())
    }

    /// Where a text has the old name, in `kong.plugins.NAME` or `kong/plugins/NAME`.
    fn mentions<'t>(&'t self, text: &'t [u8]) -> impl Iterator<Item = usize> + 't {
        let is_word = |at: usize| {
            text.get(at)
                .is_some_and(|b| b.is_ascii_alphanumeric() || b"_-".contains(b))
        };
        (ROOT.len()..text.len()).filter(move |at| {
            let start = at - ROOT.len();
            matches!(&text[start..*at], [b'k', b'o', b'n', b'g', b'.' | b'/', middle @ .., b'.' | b'/'] if middle == b"plugins")
                && text[*at..].starts_with(self.old.as_bytes())
                && !is_word(at + self.old.len())
                && !start.checked_sub(1).is_some_and(is_word)
        })
    }

    /// The file as the user knows it, with the line of a token.
    fn position(&self, file: usize, token: Option<usize>) -> String {
        let chunk = &self.chunks[file];
        let path = self
            .origins
            .iter()
            .find(|(to, _)| to == chunk.path)
            .map_or(chunk.path, |(_, from)| from);
        token.map_or(path.to_owned(), |at| {
            format!("{path}:{}", chunk.spans.get(at).map_or(0, |span| span.line))
        })
    }

    fn lost(&self, file: usize, module: &Argument<'_>) -> Fault {
        let position = self.position(file, Some(module.at));
        unsupported(
            format!("{position} requires a module by a name that kctl cannot follow"),
            WRITE_IT_OUT,
        )
    }

    /// Rejects names that may be the plugin's, but that no edit of a string changes.
    fn can_follow(&self) -> Result<(), Fault> {
        for (file, module) in self.modules() {
            let (known, Some(next)) = head(&module.value) else {
                continue;
            };
            let may_be_own =
                format!("{ROOT}{}", self.old).starts_with(&known) && !self.is_own(&known);
            // A library loads what its caller names, and the caller's strings are changed.
            let is_library = file >= self.own && known.is_empty();
            if may_be_own && !is_library && *next != Piece::FromModuleName {
                return Err(self.lost(file, module));
            }
        }

        for (file, chunk) in self.chunks.iter().enumerate().take(self.own) {
            let refusal = |token, why: &str, hint| {
                unsupported(format!("{} {why}", self.position(file, token)), hint)
            };
            if let Some(dict) = self.names[file]
                .dicts
                .iter()
                .find(|d| d.value.contains(&Piece::FromModuleName))
            {
                let why = "derives the name of a shared dictionary from the plugin's name";
                return Err(refusal(
                    Some(dict.at),
                    why,
                    "write the dictionary's name as a string",
                ));
            }
            let is_native = chunk.path.ends_with(".so")
                && chunk.source.windows(8).any(|bytes| bytes == b"luaopen_");
            if is_native
                || chunk.path.ends_with(DECLARATION) && self.mentions(chunk.source).next().is_some()
            {
                let why = "has a module name that kctl cannot change";
                return Err(refusal(None, why, "copy the plugin and change it by hand"));
            }
        }
        Ok(())
    }

    fn replacement(&self, place: Place) -> (Place, (usize, String)) {
        (place, (self.old.len(), self.new.to_owned()))
    }

    /// Edits of the plugin's own constants that are its name.
    fn constants(&self) -> Edits {
        let values = self
            .names
            .iter()
            .take(self.own)
            .flat_map(|names| &names.plugin);
        let places = values.filter_map(|value| match value.as_slice() {
            [Piece::Literal(text, place)] if *text == self.old => {
                place.filter(|place| place.file < self.own)
            }
            _ => None,
        });
        places.map(|place| self.replacement(place)).collect()
    }

    /// Edits of all strings with a whole module name, and of the pieces from which the code builds one.
    fn module_names(&self) -> Edits {
        let mut edits = Edits::new();
        for (file, chunk) in self.chunks.iter().enumerate() {
            let strings = chunk
                .tokens
                .iter()
                .zip(&chunk.spans)
                .filter(|(token, _)| matches!(token, Token::Text(_)));
            for (_, span) in strings {
                let mentions = self.mentions(&chunk.source[span.bytes.clone()]);
                edits.extend(mentions.map(|at| {
                    self.replacement(Place {
                        file,
                        byte: span.bytes.start + at,
                    })
                }));
            }
        }

        for (_, module) in self
            .modules()
            .filter(|(_, module)| self.is_own(&head(&module.value).0))
        {
            let mut offset = ROOT.len();
            for piece in &module.value {
                let Piece::Literal(text, place) = piece else {
                    break;
                };
                if offset < text.len() {
                    let place = place
                        .filter(|_| text.as_bytes()[offset..].starts_with(self.old.as_bytes()));
                    edits.extend(place.map(|place| {
                        self.replacement(Place {
                            byte: place.byte + offset,
                            ..place
                        })
                    }));
                    break;
                }
                offset -= text.len();
            }
        }
        edits
    }

    /// The file that an argument of `require` names, if it is a constant.
    fn target(&self, module: &Argument<'_>) -> Option<usize> {
        let (name, None) = head(&module.value) else {
            return None;
        };
        file_of(self.chunks, &name)
    }

    /// Finds the extra modules that each instance needs its own copy of: edited modules, and modules that require them.
    fn moved(&self, edits: &Edits) -> Result<BTreeSet<usize>, Fault> {
        let mut moved: BTreeSet<usize> = edits
            .keys()
            .map(|place| place.file)
            .filter(|file| *file >= self.own)
            .collect();
        let requires: Vec<(usize, usize)> = self
            .modules()
            .filter_map(|(file, module)| Some((file, self.target(module)?)))
            .collect();
        let follows = |moved: &BTreeSet<usize>, &(file, target): &(usize, usize)| {
            file >= self.own
                && !moved.contains(&file)
                && (target < self.own || moved.contains(&target))
        };
        while let Some((file, _)) = requires.iter().find(|require| follows(&moved, require)) {
            moved.insert(*file);
        }

        for (file, module) in self.modules() {
            let reach = match head(&module.value) {
                (known, Some(_)) if !known.is_empty() => known.replace('.', "/"),
                // A name relative to the module's own.
                (_, Some(Piece::FromModuleName)) if file >= self.own => {
                    self.chunks[file].path.split(['/', '.']).take(1).collect()
                }
                _ => continue,
            };
            if moved
                .iter()
                .any(|moved| self.chunks[*moved].path.starts_with(&reach))
            {
                return Err(self.lost(file, module));
            }
        }
        Ok(moved)
    }

    /// Renames the modules and applies `edits`. Returns the files of the instance in their original order.
    fn apply(&self, mut edits: Edits) -> Result<Files, Fault> {
        edits.extend(self.module_names());
        let moved = self.moved(&edits)?;
        let is_moved = |module: &Argument<'_>| {
            self.target(module)
                .is_some_and(|file| moved.contains(&file))
        };
        let inside = format!("{ROOT}{}.{MOVED}.", self.new);
        for (file, module) in self.modules().filter(|(_, module)| is_moved(module)) {
            let start = Place {
                file,
                byte: self.chunks[file].spans[module.at].bytes.start,
            };
            match (&self.chunks[file].tokens[module.at], module.value.first()) {
                (Token::Text(_), Some(Piece::Literal(_, Some(place)))) => {
                    edits.insert(*place, (0, inside.clone()))
                }
                _ => edits.insert(start, (0, format!("\"{inside}\" .. "))),
            };
        }

        let file = |(file, chunk): (usize, &Chunk<'_>)| {
            let path = match chunk
                .path
                .strip_prefix(&format!("kong/plugins/{}/", self.old))
            {
                Some(rest) => format!("kong/plugins/{}/{rest}", self.new),
                None if moved.contains(&file) => inside.replace('.', "/") + chunk.path,
                None => chunk.path.to_owned(),
            };
            (path, edited(chunk.source, file, &edits))
        };
        let files: Files = self.chunks.iter().enumerate().map(file).collect();

        self.compare(&files, |module| match head(&module.value).0 {
            name if self.is_own(&name) => name.replacen(
                &format!("{ROOT}{}", self.old),
                &format!("{ROOT}{}", self.new),
                1,
            ),
            name if is_moved(module) => format!("{inside}{name}"),
            name => name,
        })?;
        Ok(files)
    }

    /// Reads the edited files again: each `require` must name the expected module, and each dictionary the same one.
    fn compare(
        &self,
        files: &Files,
        expected: impl Fn(&Argument<'_>) -> String,
    ) -> Result<(), Fault> {
        let chunks: Vec<Chunk<'_>> = files.iter().map(Chunk::new).collect();
        let names = read(&chunks);
        let mut after = names
            .iter()
            .flat_map(|names| &names.modules)
            .map(|module| head(&module.value).0);
        if let Some((file, module)) = self
            .modules()
            .find(|(_, module)| after.next() != Some(expected(module)))
        {
            return Err(self.lost(file, module));
        }

        let dicts = |chunk: &Chunk<'_>| Scan::of(chunk.source).dicts;
        match self
            .chunks
            .iter()
            .zip(&chunks)
            .position(|(old, new)| old.source != new.source && dicts(old) != dicts(new))
        {
            None => Ok(()),
            Some(file) => Err(unsupported(
                format!(
                    "{} names modules and a shared dictionary with one constant",
                    self.position(file, None)
                ),
                "write the dictionary's name as a string of its own",
            )),
        }
    }
}

fn edited(source: &[u8], file: usize, edits: &Edits) -> Vec<u8> {
    let mut result = Vec::new();
    let mut done = 0;
    for (place, (length, text)) in edits.range(
        Place { file, byte: 0 }..Place {
            file: file + 1,
            byte: 0,
        },
    ) {
        result.extend([&source[done.min(place.byte)..place.byte], text.as_bytes()].concat());
        done = place.byte + length;
    }
    [&result, &source[done..]].concat()
}
