//! The keys of a rule that wait to be written. No I/O.

use std::collections::BTreeSet;

use bytes::{Buf, Bytes};

use crate::rows::{CellKind, Row};
use crate::template::Template;

const KEYS_MAX: usize = 500_000;
const FIELD_BYTES_MAX: usize = 24 << 20;

/// A set of keys, each stored as its fields. An entry costs about 50 bytes more than these.
#[derive(Default)]
pub(super) struct PendingKeys {
    /// Each field follows its length, a big-endian `u32`.
    packed: BTreeSet<Box<[u8]>>,
    bytes: usize,
}

impl PendingKeys {
    /// Adds the key with these fields. If one of them is NULL, there is no such key.
    pub(super) fn insert(&mut self, fields: &Row) {
        let Some(bytes) = fields.cells().map(|field| Some(4 + field?.len())).sum() else { return };
        let mut packed = Vec::with_capacity(bytes);
        for field in fields.cells().flatten() {
            packed.extend((field.len() as u32).to_be_bytes());
            packed.extend_from_slice(field);
        }
        if self.packed.insert(packed.into()) {
            self.bytes += bytes;
        }
    }

    /// Removes a key, and returns it with its fields.
    pub(super) fn pop(&mut self, template: &Template) -> Option<(Bytes, Row)> {
        let packed = self.packed.pop_first()?;
        self.bytes -= packed.len();
        let (mut rest, mut key, mut fields) = (&packed[..], Vec::new(), Row::default());
        let Ok(()) = template.render::<std::convert::Infallible>(&mut key, |_, _, out| {
            let length = rest.get_u32() as usize;
            out.extend_from_slice(&rest[..length]);
            fields.push(CellKind::Text, &rest[..length]);
            rest.advance(length);
            Ok(())
        });
        Some((key.into(), fields))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.packed.is_empty()
    }

    pub(super) fn is_overfull(&self) -> bool {
        self.packed.len() > KEYS_MAX || self.bytes > FIELD_BYTES_MAX
    }
}
