//! The traits and macros behind all conversions. A [`WireValue`] converts in both directions, and
//! is usually implemented by a macro:
//!
//! - `message!` converts a struct, given its fields and their validation rules.
//! - `oneof!` and `enumeration!` convert an enum, given its variants.
//! - `values!` and `newtypes!` convert types that fit into a single field.
//!
//! A [`CallMessage`] is the request or reply of a unary call. `calls!` and `replica_replies!`
//! implement that trait.
//!
//! Only messages whose fields depend on each other implement these traits by hand.

use std::convert::identity;
use std::fmt::{Debug, Display};
use std::sync::Arc;

use a3_types::{
    ClusterId, ContentType, Digest, Epoch, FeatureLevel, Hlc, InstanceId, Key, Leaf, LeafSet,
    NodeNum, OpId, ResultId, Slot, SlotSet, Token, Topology, Vote, WriterId,
};
use bytes::Bytes;
use uuid::Uuid;

use super::Malformed;

/// A value that is encoded as `M`, which is a protobuf message or field type.
pub(super) trait WireValue<M>: Sized {
    fn into_wire(self) -> M;
    fn from_wire(wire: M) -> Result<Self, Malformed>;
}

/// The request or the reply of a call, without its header.
pub(in crate::mesh) trait CallMessage: Sized {
    /// [`PeerRequest`](a3_ports::PeerRequest) or [`PeerReply`](a3_ports::PeerReply).
    type Value;

    /// # Errors
    /// Fails if the value belongs to a different kind of call.
    fn write(value: Self::Value) -> Result<Self, Malformed>;
    fn read(self) -> Result<Self::Value, Malformed>;
}

/// Returns the error for a value that belongs to a different kind of call.
pub(super) fn wrong_call_error(value: &impl Debug) -> Malformed {
    format!("wrong message type for this call: {value:?}").into()
}

/// Decodes a received field, and prefixes any error with the field's name.
#[inline]
pub(super) fn read<M, V: WireValue<M>>(field: &'static str, wire: M) -> Result<V, Malformed> {
    V::from_wire(wire).map_err(|error| format!("{field}: {error}").into())
}

// ------------------------------------------------------------------------------------------ macros

/// Converts a struct: `message!(proto::Position { boot, seq } = LogPosition)`.
///
/// A field may have a validation rule, as in `seq if seq > 0`. If the Rust type has a different
/// shape, add a pattern after it: `= Type: pattern`. Fields skipped by `..` are left for the caller
/// to set.
macro_rules! message {
    ($($message:ident)::+ {
        $($field:ident $(if $rule:expr)?),+ $(, ..$rest:expr)?
    } = $value:ident) => {
        message!($($message)::+ {
            $($field $(if $rule)?),+ $(, ..$rest)?
        } = $value: $value { $($field),+ });
    };
    ($($message:ident)::+ {
        $($field:ident $(if $rule:expr)?),+ $(, ..$rest:expr)?
    } = $type:ty: $($value:tt)+) => {
        impl WireValue<$($message)::+> for $type {
            fn into_wire(self) -> $($message)::+ {
                let $($value)+ = self;
                $($message)::+ { $($field: $field.into_wire()),+ $(, ..$rest)? }
            }

            fn from_wire(wire: $($message)::+) -> Result<Self, Malformed> {
                $(
                    let $field = wire.$field;
                    $(if !$rule {
                        return Err(concat!("validation failed: ", stringify!($rule)).into());
                    })?
                    let $field = read(stringify!($field), $field)?;
                )+
                Ok($($value)+)
            }
        }
    };
}

/// Converts an enum whose variants have fields. Each line maps a `oneof` variant to a Rust variant.
/// `else` gives the error for any variants that are not listed.
macro_rules! oneof {
    ($message:ty = $type:ty {
        $($variant:ident $fields:tt = $value:ident $parts:tt,)+
    } $(else $error:literal)?) => {
        impl WireValue<Option<$message>> for $type {
            fn into_wire(self) -> Option<$message> {
                type Message = $message;
                Some(match self {
                    $(Self::$value $parts => { convert!(into $fields); Message::$variant $fields })+
                })
            }

            fn from_wire(wire: Option<$message>) -> Result<Self, Malformed> {
                type Message = $message;
                Ok(match wire.ok_or("the field is missing or has an unknown type")? {
                    $(Message::$variant $fields => { convert!(from $fields); Self::$value $parts })+
                    $(_ => return Err($error.into()),)?
                })
            }
        }
    };
}

/// Converts the payload of one `oneof` variant, which may be a constant, a single field, or a
/// nested message with several fields.
macro_rules! convert {
    ($direction:ident ($constant:literal)) => {};
    ($direction:ident ($($message:ident)::+ { $field:ident: None })) => {};
    ($direction:ident ($($message:ident)::+ { $name:ident: Some($field:ident) })) => {
        convert!($direction ($field));
    };
    (into ($field:ident)) => { let $field = $field.into_wire(); };
    (from ($field:ident)) => { let $field = read(stringify!($field), $field)?; };
    ($direction:ident ($($message:ident)::+ { $($field:ident),* })) => {
        $(convert!($direction ($field));)*
    };
}

/// Implements `CallMessage` for messages that map field by field to a `PeerRequest` or `PeerReply`
/// variant. Append `field = check(field)` to an entry to validate that field after decoding.
macro_rules! calls {
    ($($message:ident { $($field:ident $(if $rule:expr)?),* } =
        $type:ident::$variant:ident $parts:tt $(, $checked:ident = $check:expr)?;)+) => {$(
        impl CallMessage for proto::$message {
            type Value = $type;

            fn write(value: $type) -> Result<Self, Malformed> {
                let $type::$variant $parts = value else { return Err(wrong_call_error(&value)) };
                Ok(Self { $($field: $field.into_wire(),)* ..Self::default() })
            }

            fn read(self) -> Result<$type, Malformed> {
                let Self { $($field,)* .. } = self;
                $(
                    $(if !$rule {
                        return Err(concat!("validation failed: ", stringify!($rule)).into());
                    })?
                    let $field = read(stringify!($field), $field)?;
                )*
                $(let $checked = $check?;)?
                Ok($type::$variant $parts)
            }
        }
    )+};
}

/// Implements `CallMessage` for replies that carry either a value or a `WrongEpoch` error, which a
/// replica sends if its topology differs from the caller's. `after f` applies `f` to the value
/// before it is encoded.
macro_rules! replica_replies {
    ($($message:ident = $variant:ident $(after $prepare:ident)?;)+) => {$(
        impl CallMessage for proto::$message {
            type Value = PeerReply;

            fn write(reply: PeerReply) -> Result<Self, Malformed> {
                match reply {
                    PeerReply::$variant(value) => Ok($($prepare)?(value).into_wire()),
                    PeerReply::WrongEpoch { epoch } => {
                        Ok(Self { wrong_epoch: Some(epoch.0), ..Self::default() })
                    }
                    other => Err(wrong_call_error(&other)),
                }
            }

            fn read(self) -> Result<PeerReply, Malformed> {
                match self.wrong_epoch {
                    Some(epoch) => Ok(PeerReply::WrongEpoch { epoch: Epoch(epoch) }),
                    None => WireValue::from_wire(self).map(PeerReply::$variant),
                }
            }
        }
    )+};
}

/// Converts an enum without fields.
macro_rules! enumeration {
    ($message:ty { $($variant:ident),+ } = $type:ty) => {
        impl WireValue<i32> for $type {
            fn into_wire(self) -> i32 {
                match self { $(Self::$variant => <$message>::$variant.into()),+ }
            }

            fn from_wire(wire: i32) -> Result<Self, Malformed> {
                match <$message>::try_from(wire) {
                    $(Ok(<$message>::$variant) => Ok(Self::$variant),)+
                    _ => Err("unknown enum value".into()),
                }
            }
        }
    };
}

/// Converts message fields that protobuf treats as optional but the protocol requires.
macro_rules! required {
    ($($message:ty = $type:ty),+) => {$(
        impl WireValue<Option<$message>> for $type {
            fn into_wire(self) -> Option<$message> {
                Some(self.into_wire())
            }

            fn from_wire(wire: Option<$message>) -> Result<Self, Malformed> {
                Self::from_wire(wire.ok_or("the field is missing")?)
            }
        }
    )+};
}

/// Converts single-field values, given one function for each direction. The conversions are inlined
/// because they are on the hot path.
macro_rules! values {
    ($($field:ty = $type:ty: $into:expr, $from:expr;)+) => {$(
        impl WireValue<$field> for $type {
            #[inline]
            fn into_wire(self) -> $field {
                $into(self)
            }

            #[inline]
            fn from_wire(wire: $field) -> Result<Self, Malformed> {
                $from(wire)
            }
        }
    )+};
}

/// Converts newtypes by delegating to the wrapped value.
macro_rules! newtypes {
    ($($field:ty = $($type:ident),+;)+) => {
        values! { $($(
            $field = $type: |value: $type| value.0.into_wire(),
                |wire| WireValue::from_wire(wire).map($type);
        )+)+ }
    };
}

pub(super) use {calls, convert, enumeration, message, oneof, replica_replies, required, values};

// ------------------------------------------------------------------------------------------ fields

values! {
    bool = bool: identity, Ok;
    u32 = u32: identity, Ok;
    u64 = u64: identity, Ok;
    i64 = i64: identity, Ok;
    String = String: identity, Ok;
    Bytes = Bytes: identity, Ok;
    u32 = u8: u32::from, narrow_integer;
    u32 = u16: u32::from, narrow_integer;
    u32 = usize: |count| u32::try_from(count).unwrap_or(u32::MAX), narrow_integer;
    Bytes = Uuid: |id: Uuid| array_to_bytes(id.into_bytes()),
        |wire| bytes_to_array(wire).map(Uuid::from_bytes);
    Bytes = u128: |hash: u128| array_to_bytes(hash.to_be_bytes()),
        |wire| bytes_to_array(wire).map(u128::from_be_bytes);
    Bytes = LeafSet: |set: LeafSet| array_to_bytes(set.to_bytes()),
        |wire| bytes_to_array(wire).map(LeafSet::from_bytes);
    Bytes = Key: |key: Key| key.bytes().clone(), |wire: Bytes| Key::new(wire).map_err(malformed);
    Bytes = ContentType: |text: ContentType| text.bytes().clone(), read_content_type;
    String = Option<String>: Option::unwrap_or_default,
        |text: String| Ok(Some(text).filter(|text| !text.is_empty()));
    Bytes = Arc<Topology>: |topology: Arc<Topology>| topology.encode().into(), read_topology;
    Bytes = Box<Vote>: |vote: Box<Vote>| vote.encode().into(), read_vote;
}

newtypes! {
    u64 = Digest, Epoch, Hlc, Token;
    u32 = FeatureLevel, Leaf, NodeNum, Slot, WriterId;
    Bytes = ClusterId, InstanceId, OpId, ResultId;
}

fn malformed(error: impl Display) -> Malformed {
    error.to_string().into()
}

fn narrow_integer<N: TryFrom<u32>>(wire: u32) -> Result<N, Malformed> {
    wire.try_into().map_err(|_| "the number is too large".into())
}

fn array_to_bytes<const N: usize>(bytes: [u8; N]) -> Bytes {
    Bytes::copy_from_slice(&bytes)
}

fn bytes_to_array<const N: usize>(wire: Bytes) -> Result<[u8; N], Malformed> {
    wire[..].try_into().map_err(|_| format!("expected {N} bytes").into())
}

fn read_content_type(wire: Bytes) -> Result<ContentType, Malformed> {
    ContentType::new(wire).map_err(malformed)
}

fn read_topology(json: Bytes) -> Result<Arc<Topology>, Malformed> {
    Topology::decode(&json).map(Arc::new).map_err(malformed)
}

fn read_vote(json: Bytes) -> Result<Box<Vote>, Malformed> {
    Vote::decode(&json).map(Box::new).map_err(malformed)
}

/// An empty set is encoded as an empty byte string.
impl WireValue<Bytes> for SlotSet {
    fn into_wire(self) -> Bytes {
        if self.is_empty() { Bytes::new() } else { array_to_bytes(self.to_bytes()) }
    }

    fn from_wire(wire: Bytes) -> Result<Self, Malformed> {
        if wire.is_empty() { Ok(Self::NONE) } else { bytes_to_array(wire).map(Self::from_bytes) }
    }
}

impl<M, V: WireValue<M>> WireValue<Option<M>> for Option<V> {
    fn into_wire(self) -> Option<M> {
        self.map(V::into_wire)
    }

    fn from_wire(wire: Option<M>) -> Result<Self, Malformed> {
        wire.map(V::from_wire).transpose()
    }
}

/// `None` is encoded as an empty byte string, which is unambiguous because keys, IDs and similar
/// values are never empty.
impl<V: WireValue<Bytes>> WireValue<Bytes> for Option<V> {
    fn into_wire(self) -> Bytes {
        self.map(V::into_wire).unwrap_or_default()
    }

    fn from_wire(wire: Bytes) -> Result<Self, Malformed> {
        if wire.is_empty() { Ok(None) } else { V::from_wire(wire).map(Some) }
    }
}

impl<M, V: WireValue<M>> WireValue<Vec<M>> for Vec<V> {
    fn into_wire(self) -> Vec<M> {
        self.into_iter().map(V::into_wire).collect()
    }

    fn from_wire(wire: Vec<M>) -> Result<Self, Malformed> {
        wire.into_iter().map(V::from_wire).collect()
    }
}

impl<M, V: WireValue<M>> WireValue<Box<M>> for Box<V> {
    fn into_wire(self) -> Box<M> {
        Box::new((*self).into_wire())
    }

    fn from_wire(wire: Box<M>) -> Result<Self, Malformed> {
        V::from_wire(*wire).map(Box::new)
    }
}
