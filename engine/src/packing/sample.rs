//! The values from which a dictionary is trained.

#![allow(unsafe_code)]

use zstd_safe::zstd_sys::{
    ZDICT_fastCover_params_t, ZDICT_params_t, ZDICT_trainFromBuffer_fastCover,
};

use super::codec::LEVEL;

/// A long value has its own repetitions, so only its start needs a dictionary.
const VALUE_BYTES_MAX: usize = 8 * 1024;
/// A dictionary has `1 / DICTIONARY_SHARE` of the bytes of its sample.
const DICTIONARY_SHARE: usize = 8;

#[derive(Default)]
pub(super) struct ValueSample {
    bytes: Vec<u8>,
    lengths: Vec<usize>,
}

impl ValueSample {
    pub(super) fn add(&mut self, value: &[u8]) {
        let start = &value[..value.len().min(VALUE_BYTES_MAX)];
        self.bytes.extend_from_slice(start);
        self.lengths.push(start.len());
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.bytes[..];
        self.lengths.iter().filter_map(move |length| rest.split_off(..*length))
    }

    /// Returns a dictionary, unless there are too few values. The safe function of `zstd_safe`
    /// would try several parameters, with tables eight times as large.
    pub(super) fn train(&self) -> Option<Vec<u8>> {
        let mut dictionary = vec![0u8; self.bytes.len() / DICTIONARY_SHARE];
        let parameters = ZDICT_fastCover_params_t {
            k: 1000,
            d: 8,
            f: 17,
            steps: 0,
            nbThreads: 0,
            splitPoint: 1.0,
            accel: 1,
            shrinkDict: 0,
            shrinkDictMaxRegression: 0,
            zParams: ZDICT_params_t { compressionLevel: LEVEL, notificationLevel: 0, dictID: 0 },
        };
        // SAFETY: each pointer comes with the length of its vector, `lengths` adds up to the length
        // of `bytes`, and zstd keeps no pointer.
        let length = unsafe {
            ZDICT_trainFromBuffer_fastCover(
                dictionary.as_mut_ptr().cast(),
                dictionary.len(),
                self.bytes.as_ptr().cast(),
                self.lengths.as_ptr(),
                self.lengths.len() as u32,
                parameters,
            )
        };
        // Error codes are the highest numbers.
        dictionary.get(..length).map(<[u8]>::to_vec)
    }
}
