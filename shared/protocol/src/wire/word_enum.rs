//! A macro for enums that appear as fixed words in protobuf messages and in output.
//!
//! ```text
//! word_enum! {
//!     pub enum Role {
//!         Voter = "voter",
//!     }
//! }
//! ```
//!
//! This gives `Role::ALL`, `Role::parse("voter")`, `as_str` and `Display`.

/// Defines an enum with a word for each variant. Unlike an [`crate::open_enum`], it has no value
/// for an unknown word. A derived `Serialize` writes the name of the variant, not the word.
///
/// A `String` field of a protobuf message can be compared with a variant: `view.role ==
/// Role::Voter`. Unlike a misspelt string, a misspelt variant does not compile.
#[macro_export]
macro_rules! word_enum {
    (
        $(#[$meta:meta])*
        $vis:vis enum $name:ident { $($(#[$doc:meta])* $variant:ident = $word:literal,)+ }
    ) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        $(#[$meta])*
        $vis enum $name {
            $($(#[$doc])* $variant,)+
        }

        #[allow(dead_code, reason = "not every enum is parsed")]
        impl $name {
            pub const ALL: &[Self] = &[$(Self::$variant),+];

            pub fn parse(word: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|value| value.as_str() == word)
            }

            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $word,)+
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.as_str())
            }
        }

        $crate::word_in_messages!($name);
    };
}

/// Lets a value with `as_str` become, and be compared with, a `String` of a protobuf message.
#[macro_export]
macro_rules! word_in_messages {
    ($name:ident) => {
        impl PartialEq<$name> for String {
            fn eq(&self, other: &$name) -> bool {
                self == other.as_str()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.as_str().to_owned()
            }
        }
    };
}
