//! Clients that read and write one row while their namespace is restored again and again. Nothing orders them.
//!
//! The row must behave as a register, to which a restore assigns the value of its checkpoint. A second row, which only
//! restores change, must be one register across all tables, since the tables of a restore change together.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use evershard::{CheckpointOptions, Client, ErrorKind, RestoreOptions, Table, definition};
use evershard_proto::v1::TablePullRequest;
use futures_util::future::{join_all, try_join_all};
use rand::seq::IndexedRandom;
use tokio::time::sleep;

use super::plain;
use crate::checks::Promise;
use crate::explore::finding::{Outcome, Stop};
use crate::explore::turn::Turn;
use crate::explore::world::World;
use crate::linearizability::{Effect, Operation};

const WRITTEN: u64 = 1;
const MARK: u64 = 2;
/// Checkpoint `n` has the value `n` in both rows, and is restored at most once.
const CHECKPOINTS: u64 = 3;
const FIRST_VALUE: u64 = CHECKPOINTS + 1;
const PAUSE_MICROS_MAX: u64 = 4_000;
/// The clients slow down only if a restore outlasts this many calls.
const EAGER_CALLS: u64 = 200;

#[derive(Debug, Clone, Copy)]
enum Role {
    /// Keeps its handle until that is refused.
    Writer,
    /// Keeps its handle, which must follow every restore.
    Reader,
    /// Opens any of the tables for each read.
    Opener,
    PlainWriter,
    PlainReader,
}

const ROLES: [Role; 5] = [Role::Writer, Role::Reader, Role::Opener, Role::PlainWriter, Role::PlainReader];

struct Race<'a> {
    world: &'a World,
    namespace: String,
    /// The last is written to.
    tables: Vec<String>,
    last_value: Cell<u64>,
    is_over: Cell<bool>,
    /// Since the latest restore began.
    calls_begun: Cell<u64>,
    /// With their rows.
    calls: RefCell<Vec<(u64, Operation)>>,
}

pub(crate) async fn run(turn: &Turn<'_>, tables: u32) -> Outcome<bool> {
    let world = turn.world;
    let race = Race {
        world,
        namespace: world.unique_name("race"),
        tables: (0..tables.max(1)).map(|number| format!("table-{number:02}")).collect(),
        last_value: Cell::new(FIRST_VALUE),
        is_over: Cell::new(false),
        calls_begun: Cell::new(0),
        calls: RefCell::default(),
    };
    let admin = world.connect_to(&race.namespace).await?;
    let checkpoints = race.prepare(turn, &admin).await?;
    turn.begin();
    let clients = join_all(ROLES.into_iter().zip(1..).map(|(role, number)| race.act(role, number)));
    let restores = async {
        let outcome = race.restore_each(turn, &admin, &checkpoints).await;
        race.is_over.set(true);
        outcome
    };
    let (outcomes, restored) = tokio::join!(clients, restores);
    outcomes.into_iter().chain([restored]).collect::<Outcome>()?;
    race.check()?;
    // A restore whose call failed may still be running.
    let remove = async || {
        try_join_all(race.tables.iter().map(|name| admin.drop_table(name))).await.ok();
        let left = admin.routing().await.map_err(|error| error.to_string())?.tables.len();
        (left == 0).then_some(()).ok_or(format!("{left} tables of {} to be dropped", race.namespace))
    };
    turn.until(remove).await;
    Ok(true)
}

impl Race<'_> {
    /// Returns the names of the checkpoints.
    async fn prepare(&self, turn: &Turn<'_>, admin: &Client) -> Outcome<Vec<String>> {
        let create = |name: &String| admin.create_table(definition::sparse(name, 1, definition::sgd(1.0)));
        let tables = try_join_all(self.tables.iter().map(create)).await?;
        let mut names = Vec::new();
        for value in 1..=FIRST_VALUE {
            let rows = [value as f32; 2];
            // A restore of the whole cluster may have ended the session.
            let assign = async || {
                let assigned = try_join_all(tables.iter().map(|table| table.assign(&[WRITTEN, MARK], &rows)));
                assigned.await.map_err(|error| format!("a write to {}: {error}", self.namespace))
            };
            turn.until(assign).await;
            let save = async || {
                let name = self.world.unique_name("checkpoint");
                let saved = admin.checkpoint(&self.world.url, &name, CheckpointOptions::default()).await;
                saved.map(|_| name).map_err(|error| format!("a checkpoint of {}: {error}", self.namespace))
            };
            if value <= CHECKPOINTS {
                names.push(turn.until(save).await);
            }
            turn.progress();
        }
        Ok(names)
    }

    async fn restore_each(&self, turn: &Turn<'_>, admin: &Client, checkpoints: &[String]) -> Outcome {
        for (name, value) in checkpoints.iter().zip(1..) {
            let tables = if value % 2 == 0 { self.tables.clone() } else { Vec::new() };
            let (options, called) =
                (RestoreOptions { tables, ..RestoreOptions::default() }, self.world.now());
            self.calls_begun.set(0);
            let restored = admin.restore(&self.world.url, name, options).await;
            for row in [WRITTEN, MARK] {
                self.record(row, (0, called), Effect::Write(value), restored.is_ok());
            }
            match restored {
                Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Internal) => {
                    return Err(error.into());
                }
                Err(error) => turn.wait_for(format_args!("a restore of {}: {error}", self.namespace)).await,
                Ok(_) => turn.progress(),
            }
        }
        Ok(())
    }

    async fn act(&self, role: Role, number: u64) -> Outcome {
        let (client, name) =
            (self.world.connect_to(&self.namespace).await?, &self.tables[self.tables.len() - 1]);
        let mut handle = client.table(name).await?;
        while !self.is_over.get() {
            let pause = Duration::from_micros(rand::random_range(0..PAUSE_MICROS_MAX));
            let begun = self.calls_begun.replace(self.calls_begun.get() + 1);
            sleep(self.world.pause(pause, begun.saturating_sub(EAGER_CALLS))).await;
            let call = (number, self.world.now());
            match role {
                Role::Writer => {
                    let value = self.next_value();
                    let written = handle.assign(&[WRITTEN], &[value as f32]).await;
                    self.record(WRITTEN, call, Effect::Write(value), written.is_ok());
                    if written.is_err() {
                        handle = client.table(name).await?;
                    }
                }
                Role::Reader => self.read(&handle, call).await?,
                Role::Opener => {
                    let any = self.tables.choose(&mut rand::rng()).unwrap_or(name);
                    self.read(&client.table(any).await?, call).await?;
                }
                Role::PlainWriter => {
                    let value = self.next_value();
                    let request =
                        plain::request(&self.namespace, plain::assignment(name, WRITTEN, vec![value as f32]));
                    let written =
                        plain::call(self.world, request, async |mut node, request| node.push(request).await)
                            .await;
                    self.record(WRITTEN, call, Effect::Write(value), written.is_ok());
                }
                Role::PlainReader => {
                    let request = TablePullRequest { table: name.clone(), ids: vec![WRITTEN, MARK] };
                    let request = plain::request(&self.namespace, request);
                    let reply =
                        plain::call(self.world, request, async |mut node, request| node.pull(request).await)
                            .await;
                    for (row, value) in [WRITTEN, MARK].into_iter().zip(reply.unwrap_or_default().values) {
                        self.record(row, call, Effect::Read(value as u64), true);
                    }
                }
            }
        }
        Ok(())
    }

    async fn read(&self, table: &Table, call: (u64, Duration)) -> Outcome {
        let values = table.pull_vec(&[WRITTEN, MARK]).await?;
        if self.tables.last().is_some_and(|name| name == table.name()) {
            self.record(WRITTEN, call, Effect::Read(values[0] as u64), true);
        }
        self.record(MARK, call, Effect::Read(values[1] as u64), true);
        Ok(())
    }

    fn next_value(&self) -> u64 {
        self.last_value.update(|value| value + 1);
        self.last_value.get()
    }

    fn record(&self, row: u64, (client, called): (u64, Duration), effect: Effect, is_known: bool) {
        let answered = is_known.then(|| self.world.now());
        self.calls
            .borrow_mut()
            .push((row, Operation { client: Some(client), how: "", effect, called, answered }));
    }

    fn check(&self) -> Outcome {
        for row in [WRITTEN, MARK] {
            let calls = self.calls.borrow().iter().filter(|call| call.0 == row).map(|call| call.1).collect();
            let name = format!("row {row} of {}, where client 0 restores", self.namespace);
            let checked = self.world.row_checks.borrow_mut().check(name, FIRST_VALUE, calls);
            checked.map_err(|how| Stop::broken(Promise::Order, "", how))?;
            self.world.comparisons.update(|count| count + 1);
        }
        Ok(())
    }
}
