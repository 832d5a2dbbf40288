//! Converts the body of an import to UTF-8 while it arrives. Excel and PowerShell save UTF-16.

use bytes::Bytes;

use crate::http::problem::{Code, Problem};

/// The number of bytes that show the encoding.
const START_BYTES: usize = 4;

#[derive(Clone, Copy, Debug)]
enum TextEncoding {
    /// Also any other encoding without zero bytes. The bytes stay as they are, so that a line that
    /// is not UTF-8 is refused alone.
    Utf8,
    Utf16(fn([u8; 2]) -> u16),
}

impl TextEncoding {
    /// Returns the encoding and the length of the byte order mark. A text begins with ASCII in
    /// every format, so UTF-16 without a mark shows by its zero bytes.
    fn of_start(start: &[u8]) -> (Self, usize) {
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

/// Decodes a body that arrives in pieces.
#[derive(Debug, Default)]
pub(super) struct TextDecoder {
    encoding: Option<TextEncoding>,
    /// Bytes that are not decoded yet: the start of the body, or a part of a character.
    rest: Vec<u8>,
}

impl TextDecoder {
    /// Returns the text of the next piece. `ended` means that it is the last one.
    ///
    /// # Errors
    /// If the body begins like UTF-16, but is not.
    pub(super) fn decode(&mut self, piece: Bytes, ended: bool) -> Result<Bytes, Problem> {
        match self.encoding {
            Some(TextEncoding::Utf8) => Ok(piece),
            Some(TextEncoding::Utf16(unit)) => self.decode_utf16(&piece, unit, ended),
            None => {
                self.rest.extend_from_slice(&piece);
                if self.rest.len() < START_BYTES && !ended {
                    return Ok(Bytes::new());
                }
                let (encoding, mark) = TextEncoding::of_start(&self.rest);
                self.encoding = Some(encoding);
                let start = Bytes::from(std::mem::take(&mut self.rest));
                self.decode(start.slice(mark..), ended)
            }
        }
    }

    pub(super) fn is_utf16(&self) -> bool {
        matches!(self.encoding, Some(TextEncoding::Utf16(_)))
    }

    fn decode_utf16(
        &mut self,
        piece: &[u8],
        unit: fn([u8; 2]) -> u16,
        ended: bool,
    ) -> Result<Bytes, Problem> {
        self.rest.extend_from_slice(piece);
        let pairs = self.rest.chunks_exact(2);
        let mut units: Vec<u16> = pairs.map(|pair| unit([pair[0], pair[1]])).collect();
        // The second half of this character is in the next piece.
        units.pop_if(|last| !ended && (0xd800..0xdc00).contains(last));
        self.rest.drain(..2 * units.len());
        let text: Result<String, _> = char::decode_utf16(units).collect();
        match text {
            Ok(text) if !ended || self.rest.is_empty() => Ok(text.into()),
            _ => {
                let detail =
                    "the body begins as UTF-16, but the rest is not valid UTF-16; save it as UTF-8";
                Err(Problem::new(Code::BadRequest, detail))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(body: &[u8], piece: usize) -> Result<String, Code> {
        let (mut decoder, mut text) = (TextDecoder::default(), Vec::new());
        let pieces = body.chunks(piece).map(|piece| (Bytes::copy_from_slice(piece), false));
        for (piece, ended) in pieces.chain([(Bytes::new(), true)]) {
            text.extend(decoder.decode(piece, ended).map_err(|problem| problem.code())?);
        }
        Ok(String::from_utf8(text).unwrap())
    }

    #[test]
    fn utf16_and_utf8_give_the_same_text() {
        let text = "key,value\r\n\u{e9},\u{1f980}\u{4e2d}\n";
        let with = |mark: &[u8], unit: fn(u16) -> [u8; 2]| {
            [mark, &text.encode_utf16().flat_map(unit).collect::<Vec<u8>>()].concat()
        };
        let bodies = [
            text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", text.as_bytes()].concat(),
            with(b"\xff\xfe", u16::to_le_bytes),
            with(b"\xfe\xff", u16::to_be_bytes),
            with(b"", u16::to_le_bytes),
            with(b"", u16::to_be_bytes),
        ];
        for (body, piece) in bodies.iter().flat_map(|body| [1, 2, 3, 7, 1000].map(|n| (body, n))) {
            assert_eq!(decoded(body, piece).as_deref(), Ok(text), "{body:x?}, pieces of {piece}");
        }
        assert_eq!(decoded(b"", 1).as_deref(), Ok(""));
        assert_eq!(decoded(b"a", 1).as_deref(), Ok("a"));
    }

    #[test]
    fn invalid_utf16_is_rejected() {
        for bad in [&b"\xff\xfea\0b"[..], b"\xff\xfe\0\xd8a\0", b"\xff\xfea\0\0\xd8"] {
            for piece in [1, 2, 100] {
                assert_eq!(decoded(bad, piece), Err(Code::BadRequest), "{bad:x?}");
            }
        }
    }
}
