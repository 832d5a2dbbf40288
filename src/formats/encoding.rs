//! Converts an import's body to UTF-8 as it arrives, because Excel and PowerShell write UTF-16.

use bytes::Bytes;
use encoding_rs::{Decoder, DecoderResult, Encoding, UTF_8};

use super::fields::FileError;

const INVALID_UTF16: &str = "the body looks like UTF-16, but is not valid UTF-16; save it as UTF-8";
const UNMARKED_UTF16: &str =
    "the body looks like UTF-16 without a byte order mark; save it with one, or as UTF-8";

/// Decodes a body one chunk at a time.
pub(super) enum TextDecoder {
    /// The first bytes, while they are too few to tell the encoding.
    Unknown(Vec<u8>),
    /// Not validated here, so that invalid UTF-8 fails only the line that contains it.
    Utf8,
    Utf16(Decoder),
}

impl TextDecoder {
    /// Converts the next chunk to UTF-8. `at_eof` must be set for the last one.
    pub(super) fn decode(&mut self, chunk: Bytes, at_eof: bool) -> Result<Bytes, FileError> {
        match self {
            Self::Utf8 => Ok(chunk),
            Self::Utf16(decoder) => {
                let capacity = decoder.max_utf8_buffer_length_without_replacement(chunk.len());
                let mut text = String::with_capacity(capacity.unwrap_or_default());
                match decoder.decode_to_string_without_replacement(&chunk, &mut text, at_eof) {
                    (DecoderResult::InputEmpty, _) => Ok(text.into()),
                    _ => Err(FileError::Unsupported(INVALID_UTF16)),
                }
            }
            Self::Unknown(start) => {
                start.extend_from_slice(&chunk);
                let (encoding, mark_bytes) = match start[..] {
                    [1..=255, 0, 1..=255, 0, ..] | [0, 1..=255, 0, 1..=255, ..] => {
                        return Err(FileError::Unsupported(UNMARKED_UTF16));
                    }
                    _ if start.len() < 4 && !at_eof => return Ok(Bytes::new()),
                    _ => Encoding::for_bom(start).unwrap_or((UTF_8, 0)),
                };

                let text = start.split_off(mark_bytes);
                *self = if encoding == UTF_8 {
                    Self::Utf8
                } else {
                    Self::Utf16(encoding.new_decoder_without_bom_handling())
                };
                self.decode(text.into(), at_eof)
            }
        }
    }

    pub(super) fn name(&self) -> &'static str {
        if matches!(self, Self::Utf16(_)) { "UTF-16" } else { "UTF-8" }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_in_chunks(body: &[u8], chunk: usize) -> Result<String, FileError> {
        let mut decoder = TextDecoder::Unknown(Vec::new());
        let mut text = Vec::new();

        let chunks = body.chunks(chunk).map(|chunk| (Bytes::copy_from_slice(chunk), false));
        for (chunk, at_eof) in chunks.chain([(Bytes::new(), true)]) {
            text.extend(decoder.decode(chunk, at_eof)?);
        }
        Ok(String::from_utf8(text).unwrap())
    }

    #[test]
    fn utf16_and_utf8_give_the_same_text() {
        let text = "key,value\r\n\u{e9},\u{1f980}\u{4e2d}\n";
        let with = |mark: &[u8], convert_unit: fn(u16) -> [u8; 2]| {
            [mark, &text.encode_utf16().flat_map(convert_unit).collect::<Vec<u8>>()].concat()
        };
        let bodies = [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            with(b"\xff\xfe", u16::to_le_bytes),
            with(b"\xfe\xff", u16::to_be_bytes),
        ];

        for (body, chunk) in bodies.iter().flat_map(|body| [1, 2, 3, 7, 1000].map(|n| (body, n))) {
            assert_eq!(
                decode_in_chunks(body, chunk).as_deref(),
                Ok(text),
                "{body:x?}, pieces of {chunk}"
            );
        }
        assert_eq!(decode_in_chunks(b"", 1).as_deref(), Ok(""));
        assert_eq!(decode_in_chunks(b"a", 1).as_deref(), Ok("a"));
    }

    #[test]
    fn invalid_utf16_is_rejected() {
        for (bad, reason) in [
            (&b"\xff\xfea\0b"[..], INVALID_UTF16),
            (b"\xff\xfe\0\xd8a\0", INVALID_UTF16),
            (b"\xff\xfea\0\0\xd8", INVALID_UTF16),
            (b"k\0e\0y\0", UNMARKED_UTF16),
            (b"\0{\0}", UNMARKED_UTF16),
        ] {
            for chunk in [1, 2, 100] {
                let expected = Err(FileError::Unsupported(reason));
                assert_eq!(decode_in_chunks(bad, chunk), expected, "{bad:x?}");
            }
        }
    }
}
