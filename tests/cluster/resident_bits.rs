//! Random programs get the same bits on resident rows as with a commit in every step, whatever the cache and the commits do.

use std::collections::BTreeMap;
use std::time::Duration;

use evershard::resident::{Due, ResidentRows, Span};
use evershard::step_rates::StepRates;
use evershard::{
    Admission, Client, Encoding, Eviction, Job, Optimizer, PushPart, ScanOptions, Table, TableDefinition,
    Worker, definition,
};
use evershard_proto::v1::optimizer::Kind;
use evershard_proto::v1::{self, NonFinitePolicy, TensorDtype, schedule};
use futures_util::future::{join_all, try_join_all};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::support::resident::{lead, peer};
use crate::support::trainer::{Trainer, in_step};
use crate::support::{Cluster, setting};

/// The last ones are stepwise in both runs, so their results depend on the optimizer state that was committed.
const STEPS: u64 = 24;
const RESIDENT_STEPS: u64 = 21;

fn rule(number: u64) -> Kind {
    let (lr, eps, initial_accumulator) = (0.05, 1e-8, 0.1);
    let adam = v1::Adam { lr, beta1: 0.9, beta2: 0.99, eps };
    match number % 9 {
        0 => Kind::Sgd(v1::Sgd { lr }),
        1 => Kind::Adagrad(v1::Adagrad { lr, eps, initial_accumulator }),
        2 => Kind::Adam(adam),
        3 => Kind::Momentum(v1::Momentum { lr, momentum: 0.9, dampening: 0.1, nesterov: false }),
        4 => Kind::RowwiseAdagrad(v1::RowwiseAdagrad { lr, eps, initial_accumulator }),
        5 => Kind::RmsProp(v1::RmsProp { lr, alpha: 0.9, eps, momentum: 0.5, centered: true }),
        6 => Kind::AdamW(v1::AdamW { lr, beta1: 0.9, beta2: 0.99, eps }),
        7 => Kind::Ftrl(v1::Ftrl { lr, beta: 1.0, l1: 0.01, l2: 0.01 }),
        _ => Kind::SparseAdam(adam),
    }
}

fn pick<T: Copy>(random: &mut StdRng, choices: &[T]) -> T {
    choices[random.random_range(0..choices.len())]
}

/// One table of a program.
struct Shape {
    definition: TableDefinition,
    encoding: Encoding,
    ids: u64,
}

impl Shape {
    fn draw(random: &mut StdRng, rule_number: u64, is_large: bool) -> Self {
        let decay = Some(schedule::Decay::Step(v1::StepDecay { every: 5, factor: 0.5 }));
        let optimizer = Optimizer {
            kind: Some(rule(rule_number)),
            clip_norm: pick(random, &[0.0, 0.0, 1.0]),
            schedule: pick(random, &[None, Some(v1::Schedule { warmup_steps: 3, decay })]),
            ..Optimizer::default()
        };
        let counted = Admission { filter_freq: 3, ..Admission::default() };
        let hashed = Admission { filter_freq: 2, admit_probability: 0.7, seed: 5 };
        let expiring = Eviction { steps_to_live: 3, ..Eviction::default() };
        let never_full = Eviction { max_rows: 1 << 30, half_life_steps: 4, ..Eviction::default() };
        let never_old = Eviction { expire_seconds: 3600, ..expiring };
        let definition = TableDefinition {
            dim: if is_large { 256 } else { pick(random, &[1, 5, 16]) },
            optimizer: Some(optimizer),
            initializer: definition::normal(0.0, 0.5, 7),
            dtype: pick(random, &[TensorDtype::F32, TensorDtype::F32, TensorDtype::F16, TensorDtype::Bf16])
                .into(),
            non_finite: pick(
                random,
                &[NonFinitePolicy::Reject, NonFinitePolicy::Reject, NonFinitePolicy::SkipRow],
            )
            .into(),
            admission: pick(random, &[None, None, Some(counted), Some(hashed)]),
            eviction: pick(random, &[None, None, Some(expiring), Some(never_full), Some(never_old)]),
            ..TableDefinition::default()
        };
        // What int8 leaves out stays with its worker, so a restart changes the bits of a stepwise run too.
        let encoding =
            pick(random, &[Encoding::F32, Encoding::F32, Encoding::F32, Encoding::Bf16, Encoding::F16]);
        Shape { definition, encoding, ids: if is_large { 3000 } else { 60 } }
    }
}

/// What a step does, apart from the rows that it reads.
struct Step {
    /// For each table. Some have none.
    ids: Vec<Vec<u64>>,
    rate: Option<f32>,
    has_nan: bool,
}

struct Program {
    seed: u64,
    shapes: Vec<Shape>,
    sums: Encoding,
    steps: Vec<Step>,
}

/// The weights that a step has looked up, for each table.
type Seen = Vec<Vec<f32>>;

impl Program {
    fn draw(seed: u64) -> Self {
        let random = &mut StdRng::seed_from_u64(seed);
        // Only a large table is updated by several threads, and committed in many parts.
        let shapes =
            Vec::from_iter((0..3).map(|at| Shape::draw(random, 3 * seed + at, seed % 4 == 1 && at == 0)));
        let has_rates = random.random_bool(0.5);
        let mut step = |_| {
            let mut ids_of = |shape: &Shape| {
                let count = pick(random, &[0, shape.ids / 6, shape.ids / 2, shape.ids / 2]);
                let mut ids = Vec::from_iter((0..count).map(|_| random.random_range(0..shape.ids)));
                if random.random_bool(0.6) {
                    ids.sort_unstable_by(|a, b| b.cmp(a));
                    ids.dedup();
                }
                ids
            };
            let ids = shapes.iter().map(&mut ids_of).collect();
            Step {
                ids,
                rate: has_rates.then(|| random.random_range(0.01..0.1)),
                has_nan: random.random_bool(0.2),
            }
        };
        let steps = (0..STEPS).map(&mut step).collect();
        Program { seed, sums: pick(random, &[Encoding::F32, Encoding::F32, Encoding::Bf16]), shapes, steps }
    }

    /// Its own tables and job. The tables have been written to before, so their steps differ from the job's clock.
    async fn set_up(&self, client: &Client, side: &str, workers: u32) -> (Vec<Table>, Job) {
        let name = format!("{side}-{}", self.seed);
        let mut tables = Vec::new();
        for (at, shape) in self.shapes.iter().enumerate() {
            let definition = TableDefinition { name: format!("{name}-{at}"), ..shape.definition.clone() };
            tables.push(client.create_table(definition).await.unwrap().with_encoding(shape.encoding));
        }
        let earlier = client.job(&format!("{name}-earlier"), in_step(1)).await.unwrap();
        let mut worker = earlier.worker(0).await.unwrap();
        for _ in 0..self.seed % 3 {
            worker.push(&tables[0], &[1, 2, 3], &vec![0.5; 3 * tables[0].dim()]).await.unwrap();
            worker.tick(&[]).await.unwrap();
        }
        worker.leave().await.unwrap();
        (tables, client.job_with_sums(&name, in_step(workers), self.sums).await.unwrap())
    }

    /// They depend on the rows, so one wrong bit spreads.
    fn gradients(&self, clock: u64, seen: &Seen) -> Vec<Vec<f32>> {
        let of_table = |(shape, weights): (&Shape, &Vec<f32>)| {
            let mut gradients = Vec::from_iter(
                (0..).zip(weights).map(|(at, weight)| weight + ((at + clock) % 7) as f32 / 9.0),
            );
            let skips = shape.definition.non_finite() == NonFinitePolicy::SkipRow;
            if let Some(first) = gradients.first_mut().filter(|_| skips && self.steps[clock as usize].has_nan)
            {
                *first = f32::NAN;
            }
            gradients
        };
        self.shapes.iter().zip(seen).map(of_table).collect()
    }

    async fn step_on_servers(&self, worker: &mut Worker, tables: &[Table]) -> Seen {
        let (clock, mut seen) = (worker.clock(), Vec::new());
        let step = &self.steps[clock as usize];
        for (table, ids) in tables.iter().zip(&step.ids) {
            seen.push(table.pull_vec(ids).await.unwrap());
        }
        StepRates::set(worker, Vec::from_iter(step.rate.map(|rate| (&tables[1], rate))).as_slice())
            .await
            .unwrap();
        let gradients = self.gradients(clock, &seen);
        let parts = (0..tables.len()).map(|at| PushPart::Rows {
            table: &tables[at],
            ids: &step.ids[at],
            gradients: &gradients[at],
        });
        worker.push_parts(&Vec::from_iter(parts)).await.unwrap();
        worker.tick(&[]).await.unwrap();
        seen
    }

    fn wanted<'a>(&'a self, tables: &'a [Table], clock: u64) -> Vec<(&'a Table, &'a [u64])> {
        tables.iter().zip(&self.steps[clock as usize].ids).map(|(table, ids)| (table, &ids[..])).collect()
    }

    /// The ranks take turns at the lookup, so each must get the other's rows from it or from the servers.
    async fn step_on_rows(&self, ranks: &[ResidentRows], tables: &[Table]) -> Seen {
        let clock = ranks[0].clock();
        let wanted = self.wanted(tables, clock);
        let reader = &ranks[clock as usize % ranks.len()];
        let mut seen = Vec::from_iter(wanted.iter().map(|(table, ids)| vec![0.0; ids.len() * table.dim()]));
        reader.lookup(&wanted, &mut Vec::from_iter(seen.iter_mut().map(Vec::as_mut_slice))).await.unwrap();
        let exported = if clock.is_multiple_of(4) { Vec::new() } else { reader.export(&wanted) };
        ranks.iter().for_each(|rows| rows.import(&exported).unwrap());
        lead(ranks).await;
        let rates = Vec::from_iter(self.steps[clock as usize].rate.map(|rate| (&tables[1], rate)));
        let gradients = self.gradients(clock, &seen);
        let pushed =
            wanted.iter().zip(&gradients).map(|((table, ids), gradients)| (*table, *ids, &gradients[..]));
        let pushed = Vec::from_iter(pushed);
        for rows in ranks {
            rows.set_rates(&rates).unwrap();
            rows.train(&pushed).await.unwrap();
            rows.tick().unwrap();
        }
        seen
    }

    /// One start of a resident run, which may die before its end. Returns whether it has reached that.
    async fn start(&self, (tables, job): &(Vec<Table>, Job), expected: &[Seen], random: &mut StdRng) -> bool {
        let mut workers = join(job).await;
        let mut ranks = Vec::new();
        for worker in &mut workers {
            let capacity = pick(random, &[0, 4 << 10, 1 << 20, 1 << 30]);
            ranks.push(ResidentRows::open(worker, &Vec::from_iter(tables), capacity).await.unwrap());
        }
        let rows = &ranks[0];
        let mut in_flight: Option<Span> = None;
        while rows.clock() < RESIDENT_STEPS {
            let clock = rows.clock();
            let ahead = (clock + random.random_range(1..4)).min(STEPS - 1);
            ranks[random.random_range(0..ranks.len())].prefetch(&self.wanted(tables, ahead));
            let step = self.step_on_rows(&ranks, tables);
            // A span that was cut is committed during this step, or during a later one.
            let seen = match in_flight.take_if(|_| random.random_bool(0.5)) {
                Some(span) => tokio::join!(step, commit(&mut workers, &span)).0,
                None => step.await,
            };
            assert!(have_equal_bits(&seen, &expected[clock as usize]), "seed {}, step {clock}", self.seed);
            let is_last = rows.clock() == RESIDENT_STEPS;
            if is_last || random.random_bool(0.05) || (rows.due() == Due::Now && random.random_bool(0.3)) {
                if let Some(span) = in_flight.take() {
                    commit(&mut workers, &span).await;
                }
                commit(&mut workers, &rows.cut().await.unwrap().unwrap()).await;
                if random.random_bool(0.3) {
                    for rows in ranks.iter().rev() {
                        rows.let_go().await.unwrap();
                    }
                }
            } else if in_flight.is_none() && random.random_bool(0.3) {
                in_flight = rows.cut().await.unwrap();
            } else if random.random_bool(0.04) {
                if let Some(span) = &in_flight {
                    let moment = Duration::from_micros(random.random_range(0..8000));
                    let _ = tokio::time::timeout(moment, commit(&mut workers, span)).await;
                }
                return false;
            }
        }
        rows.close().await;
        true
    }
}

async fn join(job: &Job) -> Vec<Worker> {
    try_join_all((0..job.definition().workers).map(|rank| job.worker(rank))).await.unwrap()
}

async fn commit(workers: &mut [Worker], span: &Span) {
    let (first, others) = workers.split_first_mut().unwrap();
    let peers = Vec::from_iter(others.iter().map(peer));
    first.commit(span, &[], Vec::new(), &peers).await.unwrap();
}

fn have_equal_bits(own: &Seen, other: &Seen) -> bool {
    let bits = |seen: &Seen| Vec::from_iter(seen.iter().flatten().map(|weight| weight.to_bits()));
    bits(own) == bits(other)
}

/// Every row's weights, updates, frequency and last step.
async fn contents(table: &Table) -> BTreeMap<u64, (Vec<u32>, u32, u32, u64)> {
    let mut scan = table.scan(ScanOptions::default()).with_usage();
    let mut rows = BTreeMap::new();
    while let Some(piece) = scan.next_piece().await.unwrap() {
        for ((id, weights), usage) in piece.ids.iter().zip(piece.values.chunks(table.dim())).zip(&piece.usage)
        {
            let bits = weights.iter().map(|weight| weight.to_bits()).collect();
            rows.insert(*id, (bits, usage.updates, usage.frequency, usage.last_step));
        }
    }
    rows
}

async fn compare(client: &Client, seed: u64) {
    let program = Program::draw(seed);
    let (stepwise, job) = program.set_up(client, "stepwise", 1).await;
    let mut worker = job.worker(0).await.unwrap();
    let mut expected = Vec::new();
    for _ in 0..STEPS {
        expected.push(program.step_on_servers(&mut worker, &stepwise).await);
    }

    let resident = program.set_up(client, "resident", if seed % 5 < 3 { 1 } else { 3 }).await;
    let random = &mut StdRng::seed_from_u64(!seed);
    while !program.start(&resident, &expected, random).await {}
    let (tables, job) = &resident;
    let mut workers = join(job).await;
    let (worker, others) = workers.split_first_mut().unwrap();
    for clock in RESIDENT_STEPS..STEPS {
        assert_eq!(worker.clock(), clock, "seed {seed}");
        let ticks = try_join_all(others.iter_mut().map(|other| other.tick(&[])));
        let (seen, ticked) = tokio::join!(program.step_on_servers(worker, tables), ticks);
        ticked.unwrap();
        assert!(have_equal_bits(&seen, &expected[clock as usize]), "seed {seed}, step {clock}");
    }
    for (table, other) in tables.iter().zip(&stepwise) {
        assert!(contents(table).await == contents(other).await, "seed {seed}: {:?}", table.definition());
    }
}

async fn compare_seeds(seeds: std::ops::Range<u64>) {
    let cluster = Cluster::with_shards(3).await;
    let trainer = Trainer::connect(&cluster.endpoints()).await;
    for seeds in Vec::from_iter(seeds).chunks(3) {
        join_all(seeds.iter().map(|seed| compare(&trainer.client, *seed))).await;
    }
    cluster.wait_caught_up().await;
    cluster.assert_replicas_equal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn some_programs_get_the_bits_of_a_stepwise_run() {
    compare_seeds(0..6).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_programs_get_the_bits_of_a_stepwise_run() {
    compare_seeds(6..6 + setting("EVERSHARD_TEST_PROGRAMS", 66) as u64).await;
}
