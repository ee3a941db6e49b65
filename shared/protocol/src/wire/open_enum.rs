//! Enums for words that are strings on the wire and on disk.
//!
//! A newer peer may send a word that this build does not know. The enum keeps such a word
//! unchanged, so this build can store it, show it and pass it on.

use std::sync::Arc;

/// A word that no variant has. Only parsing makes one, so equal words are always equal values.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct UnknownWord(pub(crate) Arc<str>);

/// Defines an enum with a variant for each word, and `Other`. It is serialized, shown and sorted as
/// its word.
///
/// A `String` field of a protobuf message can be compared with a variant. Unlike a misspelt string,
/// a misspelt variant does not compile.
macro_rules! open_enum {
    (
        $(#[$meta:meta])*
        pub enum $name:ident { $($(#[$doc:meta])* $variant:ident = $word:literal,)+ }
    ) => {
        #[derive(Clone, PartialEq, Eq, Hash)]
        $(#[$meta])*
        pub enum $name {
            $($(#[$doc])* $variant,)+
            /// A word of another version of kctl, or of Kong.
            Other($crate::open_enum::UnknownWord),
        }

        impl $name {
            pub const KNOWN: &[Self] = &[$(Self::$variant),+];

            pub fn parse(word: &str) -> Self {
                match word {
                    $($word => Self::$variant,)+
                    other => Self::Other($crate::open_enum::UnknownWord(other.into())),
                }
            }

            pub fn as_str(&self) -> &str {
                match self {
                    $(Self::$variant => $word,)+
                    Self::Other(word) => &word.0,
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                std::fmt::Debug::fmt(self.as_str(), f)
            }
        }

        impl Ord for $name {
            fn cmp(&self, other: &Self) -> std::cmp::Ordering {
                self.as_str().cmp(other.as_str())
            }
        }

        impl PartialOrd for $name {
            fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
                Some(self.cmp(other))
            }
        }

        $crate::word_in_messages!($name);

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer).map(|word| Self::parse(&word))
            }
        }
    };
}

pub(crate) use open_enum;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;

    use crate::codes::Code;

    fn word() -> impl Strategy<Value = String> {
        prop_oneof![select(Code::KNOWN).prop_map(String::from), ".*"]
    }

    proptest! {
        #[test]
        fn known_and_unknown_words_survive_serialization(word in word()) {
            let stored = serde_json::to_string(&word).unwrap();
            let code: Code = serde_json::from_str(&stored).unwrap();
            prop_assert_eq!(serde_json::to_string(&code).unwrap(), stored);
            prop_assert_eq!(Code::KNOWN.contains(&code), !matches!(code, Code::Other(_)));
        }

        #[test]
        fn values_compare_like_their_words(a in word(), b in word()) {
            prop_assert_eq!(Code::parse(&a).cmp(&Code::parse(&b)), a.cmp(&b));
            prop_assert_eq!(Code::parse(&a) == Code::parse(&b), a == b);
        }
    }
}
