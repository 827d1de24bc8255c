//! What a copy has, as text that it stores.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{Read, Write};
use std::str::FromStr;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use flate2::Compression;
use flate2::read::ZlibDecoder;
use flate2::write::ZlibEncoder;
use serde::{Deserialize, Serialize};

use crate::manifest::Content;
use crate::name::CheckpointName;
use crate::reader::Position;

/// Begins a token, and names its format.
const PREFIX: &str = "es1.";
const JSON_BYTES_MAX: u64 = 4 << 20;

/// Every row of a copy is as of `done`, of `applying`, or of a checkpoint in between. By default the copy has nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    pub(super) done: Position,
    pub(super) applying: Option<Position>,
    /// The tables that the copy may have, with their numbers at the source. `None`: nothing is known of its rows.
    pub(super) tables: BTreeMap<String, Option<u32>>,
    /// The [line](Content::line) and the [maker](Content::maker) of the last checkpoint. `None`: any source is accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) source: Option<(String, String)>,
    /// The name of `applying`, or else of `done`, if that is a release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) release: Option<CheckpointName>,
    /// Identifies the records of forgotten ids whose rows were removed from the copy, although `done` has them.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) hidden_by: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The text is not a token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("this is not a token of a checkpoint feed, or it is damaged")]
pub struct BadToken;

impl Token {
    /// Whether the copy equals this checkpoint.
    #[must_use]
    pub fn is_at(&self, content: &Content) -> bool {
        let tables = super::followed(content).map(|table| (table.name.clone(), Some(table.number)));
        self.applying.is_none()
            && self.hidden_by == content.forgotten.hidden_by
            && self.done == Position::of(content)
            && self.tables == tables.collect()
    }

    /// Whether the checkpoint is of the copy's source, or of a cluster that was restored from it.
    #[must_use]
    pub fn accepts(&self, content: &Content) -> bool {
        self.source.as_ref().is_none_or(|(line, maker)| *line == content.line() || *maker == content.maker())
    }

    /// Has the copy follow whichever cluster makes the next checkpoint.
    pub fn forget_source(&mut self) {
        self.source = None;
    }

    /// Whether the feed has sent this table to the copy.
    #[must_use]
    pub fn has(&self, table: &str) -> bool {
        self.tables.contains_key(table)
    }

    /// Forgets the tables that `is_kept` denies. The feed will not drop them.
    pub fn retain(&mut self, is_kept: impl Fn(&str) -> bool) {
        self.tables.retain(|name, _| is_kept(name));
    }

    /// Has the feed send all rows of the tables that `is_intact` denies.
    pub fn keep_intact(&mut self, is_intact: impl Fn(&str) -> bool) {
        for (name, number) in &mut self.tables {
            number.take_if(|_| !is_intact(name));
        }
    }
}

impl fmt::Display for Token {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut packed = ZlibEncoder::new(Vec::new(), Compression::default());
        packed.write_all(&serde_json::to_vec(self).or(Err(fmt::Error))?).or(Err(fmt::Error))?;
        write!(out, "{PREFIX}{}", BASE64.encode(packed.finish().or(Err(fmt::Error))?))
    }
}

impl FromStr for Token {
    type Err = BadToken;

    fn from_str(text: &str) -> Result<Self, BadToken> {
        let packed = BASE64.decode(text.strip_prefix(PREFIX).ok_or(BadToken)?).or(Err(BadToken))?;
        let mut json = Vec::new();
        ZlibDecoder::new(&packed[..]).take(JSON_BYTES_MAX).read_to_end(&mut json).or(Err(BadToken))?;
        serde_json::from_slice(&json).or(Err(BadToken))
    }
}
