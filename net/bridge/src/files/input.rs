//! Opens an imported file: decompresses it, and converts its text to UTF-8.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8, UTF_16BE, UTF_16LE};
use flate2::bufread::MultiGzDecoder;

use super::settings::TextEncoding;

const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
const READ_BYTES: usize = 256 << 10;
/// Replaces malformed input. It never occurs in UTF-8, so its line is refused.
const MALFORMED: u8 = 0xff;
pub(super) const NOT_UTF8: &str =
    "not UTF-8: set `encoding` to that of the file, such as \"windows-1252\", or save it as UTF-8";

pub(super) type Input = Box<dyn BufRead>;

/// Opens a file, and decompresses it if it is gzip.
pub(super) fn open(path: &Path) -> io::Result<Input> {
    let mut file = BufReader::with_capacity(READ_BYTES, File::open(path)?);
    Ok(match file.fill_buf()?.starts_with(&GZIP_MAGIC) {
        true => Box::new(BufReader::with_capacity(READ_BYTES, MultiGzDecoder::new(file))),
        false => Box::new(file),
    })
}

/// Like [`open`], but removes a byte order mark and converts other encodings to UTF-8. The result
/// is not validated, so that the caller can name the line of an invalid byte.
pub(super) fn open_text(path: &Path, configured: Option<TextEncoding>) -> io::Result<Input> {
    let (mut input, mut start) = (open(path)?, Vec::new());
    input.by_ref().take(READ_BYTES as u64).read_to_end(&mut start)?;
    let (encoding, mark_bytes) = detect(&start, configured).map_err(io::Error::other)?;
    start.drain(..mark_bytes);
    let input = Cursor::new(start).chain(input);
    if encoding == UTF_8 {
        return Ok(Box::new(input));
    }
    let decoder = Some(encoding.new_decoder_without_bom_handling());
    Ok(Box::new(Transcoder { input, decoder, text: Vec::new(), consumed: 0 }))
}

/// Returns the encoding of a file that begins with `start`, and the length of its byte order mark.
fn detect(
    start: &[u8],
    configured: Option<TextEncoding>,
) -> Result<(&'static Encoding, usize), &'static str> {
    let unmarked = match (start, configured) {
        ([0xff, 0xfe, 0, 0, ..] | [0, 0, 0xfe, 0xff, ..] | [1..=255, 0, 0, 0, ..], _) => {
            return Err("UTF-32 is not supported: save the file as UTF-8");
        }
        ([b'P', b'K', 3, 4, ..] | [0xd0, 0xcf, 0x11, 0xe0, ..], _) => {
            return Err("this is a workbook or a ZIP archive: save it as CSV, or unpack it");
        }
        // A folder can mix UTF-8 with a legacy encoding, whose text is hardly ever valid UTF-8.
        (_, Some(TextEncoding(legacy))) if legacy.is_single_byte() && is_clearly_utf8(start) => {
            UTF_8
        }
        ([1..=255, 0, 1..=255, 0, ..], _) => UTF_16LE,
        ([0, 1..=255, 0, 1..=255, ..], _) => UTF_16BE,
        (_, configured) => configured.map_or(UTF_8, |encoding| encoding.0),
    };
    Ok(Encoding::for_bom(start).unwrap_or((unmarked, 0)))
}

/// Whether `start` is UTF-8 beyond ASCII. Its last character may be cut off.
fn is_clearly_utf8(start: &[u8]) -> bool {
    // In Windows-1252, a letter before a symbol, such as `É®`, is UTF-8 for a rare character.
    let is_evidence =
        |it: char| !matches!(it.into(), 0..0x80_u32 | 0x180..0x370 | 0x480..0x5d0 | 0x700..0x800);
    let is_valid = str::from_utf8(start).err().is_none_or(|error| error.error_len().is_none());
    is_valid && start.utf8_chunks().any(|chunk| chunk.valid().chars().any(is_evidence))
}

/// Converts text to UTF-8. Unlike `encoding_rs_io`, it does not hide malformed input behind U+FFFD.
struct Transcoder<R> {
    input: R,
    /// `None` at the end.
    decoder: Option<Decoder>,
    text: Vec<u8>,
    consumed: usize,
}

impl<R: BufRead> BufRead for Transcoder<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.consumed == self.text.len()
            && let Some(decoder) = &mut self.decoder
        {
            let bytes = self.input.fill_buf()?;
            let is_last = bytes.is_empty();
            // Small steps, because the buffer is zeroed again after each malformed byte.
            self.text.resize(4096, 0);
            let (result, read, written) =
                decoder.decode_to_utf8_without_replacement(bytes, &mut self.text, is_last);
            self.input.consume(read);
            self.text.truncate(written);
            self.consumed = 0;
            match result {
                DecoderResult::Malformed(..) => self.text.push(MALFORMED),
                DecoderResult::InputEmpty if is_last => self.decoder = None,
                DecoderResult::InputEmpty | DecoderResult::OutputFull => {}
            }
        }
        Ok(&self.text[self.consumed..])
    }

    fn consume(&mut self, bytes: usize) {
        self.consumed += bytes;
    }
}

impl<R: BufRead> Read for Transcoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.fill_buf()?.read(buffer).inspect(|bytes| self.consume(*bytes))
    }
}
