//! Packs one value, in steps of one zstd frame.

use std::io::Cursor;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use zstd_safe::{CCtx, CDict, CParameter, DDict, DictAttachPref, FrameFormat};

use crate::checksum::crc32c_append;
use crate::limits::{PACKED_VALUE_BYTES_MAX, PACKED_VALUE_BYTES_MIN};
use crate::record::PackedHead;
use crate::time::Seconds;

/// Level 3 holds up to 5 % more records, and takes up to a third longer.
pub(super) const LEVEL: i32 = 1;
/// Plain bytes in one frame.
pub(crate) const FRAME_BYTES: usize = 48 * 1024;
/// A longer buffer is freed after its use.
pub(super) const BUFFER_BYTES_KEPT: usize = 1 << 20;
/// A value must shrink by `1 / GAIN_SHARE`.
const GAIN_SHARE: usize = 8;
/// Among 64 random bytes, 57 differ on average. Base64 has 41, and text fewer.
const DISTINCT_BYTES_MAX: u32 = 47;

/// What a reader needs to unpack the records that have its number.
pub(crate) struct Dictionary {
    pub(crate) number: usize,
    pub(crate) trained_at: Seconds,
    pub(super) bytes: Box<[u8]>,
    pub(super) tables: DDict<'static>,
    is_retired: AtomicBool,
}

impl Dictionary {
    /// `None` if the bytes are malformed.
    pub(super) fn new(number: usize, trained_at: Seconds, bytes: &[u8]) -> Option<Arc<Self>> {
        let tables = DDict::try_create(bytes)?;
        Some(Arc::new(Self {
            number,
            trained_at,
            bytes: bytes.into(),
            tables,
            is_retired: false.into(),
        }))
    }

    /// Makes all shards convert its records, so that it can be freed.
    pub(crate) fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Relaxed)
    }
}

/// A dictionary with the larger tables for packing, which only the newest one needs.
pub(crate) struct Encoder {
    pub(crate) dictionary: Arc<Dictionary>,
    pub(super) tables: CDict<'static>,
}

impl Encoder {
    pub(super) fn new(number: usize, trained_at: Seconds, bytes: &[u8]) -> Option<Arc<Self>> {
        let dictionary = Dictionary::new(number, trained_at, bytes)?;
        Some(Arc::new(Self { dictionary, tables: CDict::try_create(bytes, LEVEL)? }))
    }
}

/// Whether a value is worth an attempt. It reads 64 bytes, so values that clients have compressed
/// or encrypted cost next to nothing, whatever their keys are.
pub(crate) fn is_promising(value: &[u8]) -> bool {
    if !(PACKED_VALUE_BYTES_MIN..=PACKED_VALUE_BYTES_MAX).contains(&value.len()) {
        return false;
    }
    let mut seen = [0u8; 256];
    for quarter in value.chunks_exact(value.len() / 4) {
        quarter[quarter.len() / 2 - 8..][..16].iter().for_each(|byte| seen[usize::from(*byte)] = 1);
    }
    u32::from(seen.iter().sum::<u8>()) <= DISTINCT_BYTES_MAX
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PackStep {
    Unfinished,
    Packed,
    /// The value gains too little.
    Refused,
}

/// zstd's state, and the value that it is packing.
pub(crate) struct Compressor {
    context: CCtx<'static>,
    packed: Vec<u8>,
    /// The plain bytes that `packed` contains.
    done: usize,
}

impl Default for Compressor {
    fn default() -> Self {
        let mut context = CCtx::create();
        for parameter in [
            CParameter::CompressionLevel(LEVEL),
            CParameter::Format(FrameFormat::Magicless),
            CParameter::ContentSizeFlag(false),
            CParameter::DictIdFlag(false),
            // Otherwise zstd copies the dictionary's tables for each long value.
            CParameter::ForceAttachDict(DictAttachPref::ForceAttach),
        ] {
            context.set_parameter(parameter).expect("zstd has these parameters");
        }
        Self { context, packed: Vec::new(), done: 0 }
    }
}

impl Compressor {
    /// Begins another value.
    pub(crate) fn restart(&mut self) {
        self.done = 0;
    }

    /// Adds the next frame, and returns its plain bytes too. All steps of a value need the same
    /// arguments.
    pub(crate) fn step(&mut self, value: &[u8], encoder: Option<&Encoder>) -> (PackStep, usize) {
        if self.done == 0 {
            let dictionary = encoder.map_or(0, |it| it.dictionary.number);
            self.packed.clear();
            self.packed.shrink_to(BUFFER_BYTES_KEPT);
            self.packed.extend(
                PackedHead { plain_len: value.len(), dictionary, crc: crc32c_append(0, value) }
                    .to_bytes(),
            );
        }
        let frame = &value[self.done..value.len().min(self.done + FRAME_BYTES)];
        self.packed.reserve(zstd_safe::compress_bound(frame.len()));
        let mut end = Cursor::new(&mut self.packed);
        end.set_position(end.get_ref().len() as u64);
        let written = match encoder {
            Some(encoder) => self.context.compress_with_cdict(&mut end, frame, &encoder.tables),
            None => self.context.compress2(&mut end, frame),
        };
        self.done += frame.len();
        let step = match written.is_ok() && self.packed.len() <= self.done - self.done / GAIN_SHARE
        {
            true if self.done == value.len() => PackStep::Packed,
            true => PackStep::Unfinished,
            false => PackStep::Refused,
        };
        (step, frame.len())
    }

    pub(crate) fn packed(&self) -> &[u8] {
        &self.packed
    }

    /// The bytes that a value of at most one frame would take.
    pub(crate) fn measure(&mut self, value: &[u8], encoder: Option<&Encoder>) -> usize {
        self.restart();
        if self.step(value, encoder).0 == PackStep::Packed {
            self.packed.len()
        } else {
            value.len()
        }
    }
}
