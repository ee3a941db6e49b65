//! The traits and macros that convert domain types to protobuf and back.
//!
//! [`Wire`] is implemented for scalars and collections here. `message!` implements it for a struct,
//! field by field. Maps travel as repeated messages, each of which is an [`Entry`].

use std::collections::{BTreeMap, BTreeSet};

use super::bad_message;
use crate::codes::Code;
use crate::digest::Digest;
use crate::fault::Fault;
use crate::name::{NodeId, PluginName};
use crate::operation_id::OperationId;
use crate::routes::RouteProtocol;
use crate::spec::{KongRole, KongState, PreflightCheck, Purpose, Stage, StepWord};

/// A domain value whose protobuf form has the type `P`.
pub(super) trait Wire<P>: Sized {
    fn to_wire(&self) -> P;
    fn from_wire(field: P) -> Result<Self, Fault>;
}

/// A message that is one entry of a map.
pub(super) trait Entry<K, V> {
    fn join(key: &K, value: &V) -> Self;
    fn split(self) -> Result<(K, V), Fault>;
}

/// Implements [`Wire`] between a struct and the protobuf message of the same name. It takes:
///
/// 1. The fields that both types have. Each is converted by its own [`Wire`] implementation.
/// 2. `to_wire(value) { … }`: initializers for the remaining fields of the message.
/// 3. `from_wire(proto) { … }`: initializers for the remaining fields of the struct.
///
/// The last two may be left out together. In this example, only the struct has a `body`:
///
/// ```text
/// message! {
///     Entity { id, scope, target, workspace }
///     to_wire(entity) {}
///     from_wire(proto) { body: String::new() }
/// }
/// ```
macro_rules! message {
    ($name:ident { $($field:ident),+ $(,)? }) => {
        message!($name { $($field),+ } to_wire(value) {} from_wire(message) {});
    };
    (
        $name:ident { $($field:ident),+ $(,)? }
        to_wire($value:ident) { $($message_fields:tt)* }
        from_wire($message:ident) { $($struct_fields:tt)* }
    ) => {
        impl Wire<pb::$name> for $name {
            fn to_wire(&self) -> pb::$name {
                let $value = self;
                pb::$name { $($field: $value.$field.to_wire(),)+ $($message_fields)* }
            }

            fn from_wire($message: pb::$name) -> Result<Self, Fault> {
                Ok(Self { $($field: Wire::from_wire($message.$field)?,)+ $($struct_fields)* })
            }
        }

        impl From<&$name> for pb::$name {
            fn from(value: &$name) -> Self {
                value.to_wire()
            }
        }

        // prost wraps a nested message in an `Option`. A missing message is read as an empty one.
        impl Wire<Option<pb::$name>> for $name {
            fn to_wire(&self) -> Option<pb::$name> {
                Some(self.to_wire())
            }

            fn from_wire(message: Option<pb::$name>) -> Result<Self, Fault> {
                Self::from_wire(message.unwrap_or_default())
            }
        }
    };
}

/// Makes a message the [`Entry`] of a map. The first field is the key.
///
/// - `entry!(Name { key: K, value: V })` takes the map's value from the second field.
/// - `entry!(Name { key: K, .. })` converts all other fields to the struct `Name`, which is the
///   map's value and needs its own `message!`.
macro_rules! entry {
    ($name:ident { $key:ident: $key_type:ty, $value:ident: $value_type:ty }) => {
        impl Entry<$key_type, $value_type> for pb::$name {
            fn join(key: &$key_type, value: &$value_type) -> Self {
                Self {
                    $key: key.to_wire(),
                    $value: value.to_wire(),
                }
            }

            fn split(self) -> Result<($key_type, $value_type), Fault> {
                Ok((Wire::from_wire(self.$key)?, Wire::from_wire(self.$value)?))
            }
        }
    };
    ($name:ident { $key:ident: $key_type:ty, .. }) => {
        impl Entry<$key_type, $name> for pb::$name {
            fn join(key: &$key_type, value: &$name) -> Self {
                Self {
                    $key: key.to_wire(),
                    ..value.to_wire()
                }
            }

            fn split(mut self) -> Result<($key_type, $name), Fault> {
                let key = std::mem::take(&mut self.$key);
                let value = Wire::from_wire(self)?;
                Ok((Wire::from_wire(key)?, value))
            }
        }
    };
}

pub(super) use {entry, message};

/// Implements [`Wire`] for single values. Each line is `DOMAIN as PROTOBUF: to_wire, from_wire;`.
macro_rules! scalars {
    ($($value:ty as $wire:ty: $to_wire:path, |$field:ident| $from_wire:expr;)+) => { $(
        impl Wire<$wire> for $value {
            fn to_wire(&self) -> $wire {
                $to_wire(self)
            }

            fn from_wire($field: $wire) -> Result<Self, Fault> {
                $from_wire
            }
        }
    )+ };
}

scalars! {
    bool as bool: Clone::clone, |field| Ok(field);
    i32 as i32: Clone::clone, |field| Ok(field);
    u32 as u32: Clone::clone, |field| Ok(field);
    u64 as u64: Clone::clone, |field| Ok(field);
    String as String: Clone::clone, |field| Ok(field);
    Code as String: ToString::to_string, |text| Ok(Code::parse(&text));
    KongRole as String: ToString::to_string, |text| Ok(KongRole::parse(&text));
    OperationId as String: ToString::to_string, |text| Ok(OperationId::new(text));

    // For these, an unknown word is read as the default.
    RouteProtocol as String: ToString::to_string,
        |text| Ok(RouteProtocol::parse(&text).unwrap_or_default());
    KongState as String: ToString::to_string,
        |text| Ok(KongState::parse(&text).unwrap_or_default());
    PreflightCheck as String: ToString::to_string,
        |text| Ok(PreflightCheck::parse(&text).unwrap_or_default());
    Purpose as String: ToString::to_string,
        |text| Ok(Purpose::parse(&text).unwrap_or_default());
    StepWord as String: ToString::to_string,
        |text| Ok(StepWord::parse(&text).unwrap_or_default());

    // For these, an invalid text rejects the whole message.
    Digest as String: ToString::to_string,
        |text| text.parse().map_err(|e| bad_message("digest", e));
    NodeId as String: ToString::to_string,
        |text| NodeId::parse(&text).map_err(|e| bad_message("node id", e.message));
    PluginName as String: ToString::to_string,
        |text| PluginName::parse(&text).map_err(|e| bad_message("plugin name", e.message));
    Stage as String: ToString::to_string,
        |text| Stage::parse(&text).ok_or_else(|| bad_message("stage", text));
}

impl<P, T: Wire<P>> Wire<Option<P>> for Option<T> {
    fn to_wire(&self) -> Option<P> {
        self.as_ref().map(T::to_wire)
    }

    fn from_wire(field: Option<P>) -> Result<Self, Fault> {
        field.map(T::from_wire).transpose()
    }
}

/// An empty text stands for no value.
impl<T: Wire<String>> Wire<String> for Option<T> {
    fn to_wire(&self) -> String {
        self.as_ref().map(T::to_wire).unwrap_or_default()
    }

    fn from_wire(text: String) -> Result<Self, Fault> {
        if text.is_empty() {
            Ok(None)
        } else {
            T::from_wire(text).map(Some)
        }
    }
}

impl<P, T: Wire<P>> Wire<Vec<P>> for Vec<T> {
    fn to_wire(&self) -> Vec<P> {
        self.iter().map(T::to_wire).collect()
    }

    fn from_wire(field: Vec<P>) -> Result<Self, Fault> {
        // The leader keeps the lists of thousands of nodes, and `collect` would leave spare room in
        // each.
        let mut values = Self::with_capacity(field.len());
        for item in field {
            values.push(T::from_wire(item)?);
        }
        Ok(values)
    }
}

impl<P, T: Wire<P> + Ord> Wire<Vec<P>> for BTreeSet<T> {
    fn to_wire(&self) -> Vec<P> {
        self.iter().map(T::to_wire).collect()
    }

    fn from_wire(field: Vec<P>) -> Result<Self, Fault> {
        field.into_iter().map(T::from_wire).collect()
    }
}

impl<P: Entry<K, V>, K: Ord, V> Wire<Vec<P>> for BTreeMap<K, V> {
    fn to_wire(&self) -> Vec<P> {
        self.iter()
            .map(|(key, value)| P::join(key, value))
            .collect()
    }

    fn from_wire(field: Vec<P>) -> Result<Self, Fault> {
        field.into_iter().map(P::split).collect()
    }
}
