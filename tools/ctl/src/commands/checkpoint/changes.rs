//! `evershardctl checkpoint changes`: the feed that `evershard.follow` reads. Not a stable interface.
//!
//! It reads a token, or nothing, from stdin. Each event on stdout is a line of JSON. `rows` is followed by its ids, its removed
//! ids and its weights, all little-endian.

use std::io::{BufWriter, Stdout, Write};
use std::process::ExitCode;

use evershard::TableDefinition;
use evershard_checkpoint::export::constant_of;
use evershard_checkpoint::follow::{Changes, Sink, Token};
use evershard_checkpoint::manifest::Content;
use serde_json::{Value, json};

use super::follow::FeedArgs;
use crate::cli::Global;
use crate::error::CtlError;

pub(super) async fn run(global: &Global, args: &FeedArgs) -> Result<ExitCode, CtlError> {
    let mut token = match std::io::read_to_string(std::io::stdin())?.trim() {
        "" => Token::default(),
        text => text.parse::<Token>().map_err(|error| CtlError::Usage { what: error.to_string() })?,
    };
    let mut feed = args.feed(super::open(global, &args.from)?);
    let mut events = Events(BufWriter::new(std::io::stdout()));
    loop {
        match args.newest(&mut feed).await? {
            Some(content) if !token.is_at(&content) => {
                super::follow::note_skipped(&feed, &token, &content);
                feed.advance(&mut token, &content, &mut events).await?;
                if args.once && token.is_at(&content) {
                    return Ok(ExitCode::SUCCESS);
                }
            }
            _ if args.once => return Ok(ExitCode::SUCCESS),
            _ => {
                // This also ends the command once its reader is gone.
                events.send(&json!({ "event": "idle" }))?;
                tokio::time::sleep(args.interval).await;
            }
        }
    }
}

struct Events(BufWriter<Stdout>);

impl Events {
    fn send(&mut self, event: &Value) -> Result<(), CtlError> {
        writeln!(self.0, "{event}")?;
        Ok(self.0.flush()?)
    }
}

impl Sink for Events {
    type Error = CtlError;
    const WITH_STATE: bool = false;

    async fn save(&mut self, token: &Token, content: &Content) -> Result<(), CtlError> {
        self.send(&json!({
            "event": "token",
            "token": token.to_string(),
            "checkpoint": content.name.as_str(),
            "complete": token.is_at(content),
            "incomplete": content.incomplete_jobs(),
        }))
    }

    async fn drop_table(&mut self, name: &str) -> Result<(), CtlError> {
        self.send(&json!({ "event": "drop", "table": name }))
    }

    async fn begin(&mut self, _: u32, table: TableDefinition, is_whole: bool) -> Result<(), CtlError> {
        let is_signed = table.id_type() == evershard::IdType::Signed;
        let (initial, shape) = (constant_of(&table), table.tensor.map(|tensor| tensor.shape));
        self.send(&json!({
            "event": "table",
            "table": table.name,
            "dim": table.dim,
            "shape": shape,
            "initial": initial,
            "whole": is_whole,
            "signed": is_signed,
        }))
    }

    async fn apply(&mut self, Changes { ids, rows, removed }: Changes) -> Result<(), CtlError> {
        self.send(&json!({ "event": "rows", "ids": ids.len(), "removed": removed.len() }))?;
        let mut bytes = Vec::from_iter(ids.iter().chain(&removed).flat_map(|id| id.to_le_bytes()));
        bytes.extend(rows.iter().flat_map(|value| value.to_le_bytes()));
        Ok(self.0.write_all(&bytes)?)
    }

    async fn end(&mut self, _: Option<u64>) -> Result<bool, CtlError> {
        self.send(&json!({ "event": "end" })).map(|()| true)
    }
}
