//! Finds where the entries of nginx's error log begin and end.
//!
//! An entry begins with a header (`TIME [error] 77#0: `). If it is about a request, it ends with a
//! context (`, client: ::1, request: "…"`).
//!
//! An entry may have several lines, so only a header shows where the next one begins. But if a
//! message quotes a line break, a client can forge a header:
//!
//! ```text
//! TIME [error] 77#0: *25 open() "/srv/a
//! TIME [emerg] 1#0: forged" failed, client: ::1, request: "GET /a%0ATIME%20[emerg]…"
//! ```
//!
//! So [`entries`] works in three steps:
//!
//! 1. Split the log into pieces at every header, real or forged.
//! 2. If a piece's header also appears percent-encoded in a URL, join it to the piece before.
//! 3. If a piece lacks the context that it should end with, join it to the pieces that follow.
//!
//! That catches most forgeries, and readers also check the pid.

use std::ops::Range;

use super::{ErrorLogEntry, LogLevel, MAX_ENTRY_BYTES, find_context};

/// A range of bytes in the log that begins with a header.
type Piece = Range<usize>;

/// The entries of a log. Text before the first one is skipped.
pub fn entries(text: &str) -> Vec<ErrorLogEntry<'_>> {
    let pieces = split_at_headers(text);
    let pieces = join_forged_pieces(text, pieces);
    parse_pieces(text, &pieces)
}

/// Step 1: each piece reaches from a line with a header up to the next such line.
fn split_at_headers(text: &str) -> Vec<Piece> {
    let mut pieces: Vec<Piece> = Vec::new();
    let mut start = 0;
    for line in text.split_inclusive('\n') {
        let end = start + line.len();
        if ErrorLogEntry::parse(line).is_some() {
            pieces.push(start..end);
        } else if let Some(piece) = pieces.last_mut() {
            piece.end = end;
        }
        start = end;
    }
    pieces
}

/// Step 2: joins each piece whose header a client has sent in a URL to the real entry before it.
///
/// The last piece of that entry gives the forgery away: its context has the URL still encoded.
fn join_forged_pieces(text: &str, pieces: Vec<Piece>) -> Vec<Piece> {
    let mut joined: Vec<Piece> = Vec::with_capacity(pieces.len());
    for piece in pieces {
        joined.push(piece.clone());
        let Some(decoded) = decode_if_it_has_line_break(&text[piece.clone()]) else {
            continue;
        };

        // One URL can forge several headers. Drop forged pieces, starting with the one just pushed,
        // until the last one has a real header. That one then covers their text.
        while let Some(last) = joined.last()
            && is_header_quoted(&text[last.clone()], &decoded)
        {
            joined.pop();
        }
        if let Some(real_entry) = joined.last_mut() {
            real_entry.end = piece.end;
        }
    }
    joined
}

/// Decodes `piece` like a URL; `None` if it has no encoded line break.
fn decode_if_it_has_line_break(piece: &str) -> Option<String> {
    if !piece.contains("%0A") && !piece.contains("%0a") {
        return None;
    }
    let decoded = percent_encoding::percent_decode_str(piece).decode_utf8_lossy();
    Some(decoded.replace('+', " "))
}

/// Whether the header of `piece` occurs after a line break in `decoded`.
fn is_header_quoted(piece: &str, decoded: &str) -> bool {
    ErrorLogEntry::parse(piece)
        .is_some_and(|entry| decoded.contains(&format!("\n{}", entry.header)))
}

/// Step 3: parses each piece as an entry. An entry that lacks its context extends to the piece that
/// has it, because the headers in between are quoted text.
fn parse_pieces<'a>(text: &'a str, mut pieces: &[Piece]) -> Vec<ErrorLogEntry<'a>> {
    let mut entries = Vec::with_capacity(pieces.len());
    while let Some(first) = pieces.first() {
        let entry = ErrorLogEntry::parse(&text[first.clone()]);
        if entry.as_ref().is_some_and(lacks_context)
            && let Some(last_index) = find_last_piece(text, pieces)
        {
            entries.extend(ErrorLogEntry::parse(
                &text[first.start..pieces[last_index].end],
            ));
            pieces = &pieces[last_index + 1..];
        } else {
            entries.extend(entry);
            pieces = &pieces[1..];
        }
    }
    entries
}

/// Whether the entry should have a context, but has none. nginx adds one to every entry about a
/// connection, except to some of its own messages below the level `notice`.
fn lacks_context(entry: &ErrorLogEntry<'_>) -> bool {
    if !entry.has_connection || !entry.context.is_empty() {
        return false;
    }
    // Such as `[lua] …` or `[kong] …`.
    let is_from_lua = entry.message.starts_with('[');
    is_from_lua || entry.level >= LogLevel::Notice
}

/// The index of the piece that completes the first one. Either it has a context, or it ends exactly
/// where nginx cuts off a long entry.
fn find_last_piece(text: &str, pieces: &[Piece]) -> Option<usize> {
    let cut = pieces.first()?.start + MAX_ENTRY_BYTES;
    let mut candidates = pieces.iter().take_while(|piece| piece.end <= cut);
    candidates.position(|piece| piece.end == cut || find_context(&text[piece.clone()]).is_some())
}
