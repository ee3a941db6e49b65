//! How values, collections and structs are written as fields of protobuf messages, and read from them.

use std::collections::{BTreeMap, BTreeSet};

use super::bad;
use crate::codes::Code;
use crate::digest::Digest;
use crate::fault::Fault;
use crate::name::{NodeId, PluginName};
use crate::operation_id::OperationId;
use crate::spec::{KongRole, KongState, Purpose, Stage, StepWord};

/// A value that travels as `P`.
pub(super) trait Wire<P>: Sized {
    fn write(&self) -> P;
    fn read(field: P) -> Result<Self, Fault>;
}

/// A message that is one entry of a map.
pub(super) trait Entry<K, V> {
    fn join(key: &K, value: &V) -> Self;
    fn split(self) -> Result<(K, V), Fault>;
}

/// Converts a struct to and from the message of the same name. The listed fields have the same name in both. The two blocks
/// give the other fields of the message and of the struct. A missing message is read as an empty one.
macro_rules! message {
    ($name:ident { $($field:ident),+ $(,)? }) => {
        message!($name { $($field),+ } write(value) {} read(message) {});
    };
    (
        $name:ident { $($field:ident),+ $(,)? }
        write($value:ident) { $($written:tt)* }
        read($message:ident) { $($read:tt)* }
    ) => {
        impl Wire<pb::$name> for $name {
            fn write(&self) -> pb::$name {
                let $value = self;
                pb::$name { $($field: $value.$field.write(),)+ $($written)* }
            }

            fn read($message: pb::$name) -> Result<Self, Fault> {
                Ok(Self { $($field: Wire::read($message.$field)?,)+ $($read)* })
            }
        }

        impl From<&$name> for pb::$name {
            fn from(value: &$name) -> Self {
                value.write()
            }
        }

        impl Wire<Option<pb::$name>> for $name {
            fn write(&self) -> Option<pb::$name> {
                Some(self.write())
            }

            fn read(message: Option<pb::$name>) -> Result<Self, Fault> {
                Self::read(message.unwrap_or_default())
            }
        }
    };
}

/// Makes a message the [`Entry`] of a map. Its value is another field, or all its other fields.
macro_rules! entry {
    ($name:ident { $key:ident: $k:ty, $value:ident: $v:ty }) => {
        impl Entry<$k, $v> for pb::$name {
            fn join(key: &$k, value: &$v) -> Self {
                Self {
                    $key: key.write(),
                    $value: value.write(),
                }
            }

            fn split(self) -> Result<($k, $v), Fault> {
                Ok((Wire::read(self.$key)?, Wire::read(self.$value)?))
            }
        }
    };
    ($name:ident { $key:ident: $k:ty, .. }) => {
        impl Entry<$k, $name> for pb::$name {
            fn join(key: &$k, value: &$name) -> Self {
                Self {
                    $key: key.write(),
                    ..value.write()
                }
            }

            fn split(mut self) -> Result<($k, $name), Fault> {
                let key = std::mem::take(&mut self.$key);
                let value = Wire::read(self)?;
                Ok((Wire::read(key)?, value))
            }
        }
    };
}

pub(super) use {entry, message};

/// Values that travel as one field: how each is written, and how it is read.
macro_rules! scalars {
    ($($value:ty as $wire:ty: $write:path, |$field:ident| $read:expr;)+) => { $(
        impl Wire<$wire> for $value {
            fn write(&self) -> $wire {
                $write(self)
            }

            fn read($field: $wire) -> Result<Self, Fault> {
                $read
            }
        }
    )+ };
}

scalars! {
    bool as bool: Clone::clone, |field| Ok(field);
    u32 as u32: Clone::clone, |field| Ok(field);
    u64 as u64: Clone::clone, |field| Ok(field);
    String as String: Clone::clone, |field| Ok(field);
    Code as String: ToString::to_string, |text| Ok(Code::parse(&text));
    Digest as String: ToString::to_string, |text| text.parse().map_err(|e| bad("digest", e));
    KongRole as String: ToString::to_string, |text| Ok(KongRole::parse(&text));
    KongState as String: ToString::to_string, |text| Ok(KongState::parse(&text).unwrap_or_default());
    NodeId as String: ToString::to_string, |text| NodeId::parse(&text).map_err(|e| bad("node id", e.message));
    OperationId as String: ToString::to_string, |text| Ok(OperationId::new(text));
    PluginName as String: ToString::to_string, |text| PluginName::parse(&text).map_err(|e| bad("plugin name", e.message));
    Purpose as String: ToString::to_string, |text| Ok(Purpose::parse(&text).unwrap_or_default());
    Stage as String: ToString::to_string, |text| Stage::parse(&text).ok_or_else(|| bad("stage", text));
    StepWord as String: ToString::to_string, |text| Ok(StepWord::parse(&text).unwrap_or_default());
}

impl<P, T: Wire<P>> Wire<Option<P>> for Option<T> {
    fn write(&self) -> Option<P> {
        self.as_ref().map(T::write)
    }

    fn read(field: Option<P>) -> Result<Self, Fault> {
        field.map(T::read).transpose()
    }
}

/// An empty text stands for no value.
impl<T: Wire<String>> Wire<String> for Option<T> {
    fn write(&self) -> String {
        self.as_ref().map(T::write).unwrap_or_default()
    }

    fn read(text: String) -> Result<Self, Fault> {
        (!text.is_empty()).then(|| T::read(text)).transpose()
    }
}

impl<P, T: Wire<P>> Wire<Vec<P>> for Vec<T> {
    fn write(&self) -> Vec<P> {
        self.iter().map(T::write).collect()
    }

    fn read(field: Vec<P>) -> Result<Self, Fault> {
        // The leader keeps the lists of thousands of nodes, and `collect` would leave spare room in each.
        let mut values = Self::with_capacity(field.len());
        for item in field {
            values.push(T::read(item)?);
        }
        Ok(values)
    }
}

impl<P, T: Wire<P> + Ord> Wire<Vec<P>> for BTreeSet<T> {
    fn write(&self) -> Vec<P> {
        self.iter().map(T::write).collect()
    }

    fn read(field: Vec<P>) -> Result<Self, Fault> {
        field.into_iter().map(T::read).collect()
    }
}

impl<P: Entry<K, V>, K: Ord, V> Wire<Vec<P>> for BTreeMap<K, V> {
    fn write(&self) -> Vec<P> {
        self.iter()
            .map(|(key, value)| P::join(key, value))
            .collect()
    }

    fn read(field: Vec<P>) -> Result<Self, Fault> {
        field.into_iter().map(P::split).collect()
    }
}
