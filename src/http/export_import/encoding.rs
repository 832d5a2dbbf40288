//! Converts an import's body to UTF-8 as it arrives, because Excel and PowerShell write UTF-16.

use bytes::Bytes;

use crate::http::problem::{Code, Problem};

/// The number of bytes needed to detect the encoding.
const ENCODING_DETECTION_BYTES: usize = 4;

#[derive(Clone, Copy, Debug)]
enum TextEncoding {
    /// Assumed for anything that is not UTF-16. The bytes are not validated here, so that invalid
    /// UTF-8 fails only the line that contains it, rather than the whole import.
    Utf8,
    Utf16(fn([u8; 2]) -> u16),
}

impl TextEncoding {
    /// Returns the encoding and the length of the byte order mark. Every supported format starts
    /// with ASCII, so UTF-16 without a mark can be recognized by its zero bytes.
    fn detect(start: &[u8]) -> (Self, usize) {
        match start {
            [0xef, 0xbb, 0xbf, ..] => (TextEncoding::Utf8, 3),
            [0xff, 0xfe, ..] => (TextEncoding::Utf16(u16::from_le_bytes), 2),
            [0xfe, 0xff, ..] => (TextEncoding::Utf16(u16::from_be_bytes), 2),
            [1..=255, 0, 1..=255, 0, ..] => (TextEncoding::Utf16(u16::from_le_bytes), 0),
            [0, 1..=255, 0, 1..=255, ..] => (TextEncoding::Utf16(u16::from_be_bytes), 0),
            _ => (TextEncoding::Utf8, 0),
        }
    }
}

/// Decodes a body one chunk at a time.
#[derive(Debug, Default)]
pub(super) struct TextDecoder {
    encoding: Option<TextEncoding>,
    /// Bytes that cannot be decoded yet: either the very start of the body or a partial character.
    pending_bytes: Vec<u8>,
}

impl TextDecoder {
    /// Converts the next chunk to UTF-8. `at_eof` must be set for the last one.
    ///
    /// # Errors
    /// Fails if the body starts out as UTF-16 but turns out to be invalid.
    pub(super) fn decode(&mut self, chunk: Bytes, at_eof: bool) -> Result<Bytes, Problem> {
        match self.encoding {
            Some(TextEncoding::Utf8) => Ok(chunk),
            Some(TextEncoding::Utf16(convert_unit)) => {
                self.decode_utf16(&chunk, convert_unit, at_eof)
            }
            None => {
                self.pending_bytes.extend_from_slice(&chunk);
                if self.pending_bytes.len() < ENCODING_DETECTION_BYTES && !at_eof {
                    return Ok(Bytes::new());
                }

                let (encoding, mark) = TextEncoding::detect(&self.pending_bytes);
                self.encoding = Some(encoding);
                let start = Bytes::from(std::mem::take(&mut self.pending_bytes));
                self.decode(start.slice(mark..), at_eof)
            }
        }
    }

    pub(super) fn is_utf16(&self) -> bool {
        matches!(self.encoding, Some(TextEncoding::Utf16(_)))
    }

    fn decode_utf16(
        &mut self,
        chunk: &[u8],
        convert_unit: fn([u8; 2]) -> u16,
        at_eof: bool,
    ) -> Result<Bytes, Problem> {
        self.pending_bytes.extend_from_slice(chunk);
        let pairs = self.pending_bytes.chunks_exact(2);
        let mut units: Vec<u16> = pairs.map(|pair| convert_unit([pair[0], pair[1]])).collect();

        // Hold back a trailing high surrogate, whose other half is in the next chunk.
        units.pop_if(|last| !at_eof && (0xd800..0xdc00).contains(last));
        self.pending_bytes.drain(..2 * units.len());

        let text: Result<String, _> = char::decode_utf16(units).collect();
        match text {
            Ok(text) if !at_eof || self.pending_bytes.is_empty() => Ok(text.into()),
            _ => {
                let detail =
                    "the body looks like UTF-16, but is not valid UTF-16; save it as UTF-8";
                Err(Problem::new(Code::BadRequest, detail))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode_in_chunks(body: &[u8], chunk: usize) -> Result<String, Code> {
        let mut decoder = TextDecoder::default();
        let mut text = Vec::new();

        let chunks = body.chunks(chunk).map(|chunk| (Bytes::copy_from_slice(chunk), false));
        for (chunk, at_eof) in chunks.chain([(Bytes::new(), true)]) {
            text.extend(decoder.decode(chunk, at_eof).map_err(|problem| problem.code())?);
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
            with(b"", u16::to_le_bytes),
            with(b"", u16::to_be_bytes),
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
        for bad in [&b"\xff\xfea\0b"[..], b"\xff\xfe\0\xd8a\0", b"\xff\xfea\0\0\xd8"] {
            for chunk in [1, 2, 100] {
                assert_eq!(decode_in_chunks(bad, chunk), Err(Code::BadRequest), "{bad:x?}");
            }
        }
    }
}
