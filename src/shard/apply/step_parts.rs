//! Cuts a step's sums into the bodies of log entries.
//!
//! Parts are key ranges of equal width. A key's part therefore depends only on the number of parts, so another leader can
//! finish a step that is partly logged.

use std::collections::BTreeMap;

use bytes::Bytes;
use evershard_model::KeyRange;
use evershard_proto::limits::{PUSH_BODY_BYTES_MAX, STEP_BODY_BYTES_HARD_MAX};
use evershard_proto::push_body::{
    Encoding, HEADER_BYTES, KEY_BYTES, Operation, PushBodyBuilder, SECTION_BYTES,
};
use evershard_proto::step_entry::StepEntry;
use evershard_storage::mutants::Mutant;
use half::bf16;

use super::step_sum::{EqualRanges, NonFiniteStepEvent, StepSum};
use super::table_sum::TableSum;

/// Entries of a step, at the most.
const PARTS_MAX: u32 = 1 << 20;
/// A part's rows are scattered over the contributions, so each is prefetched this many rows before it is copied.
const PREFETCH_ROWS: usize = 6;

/// A shard's whole sum of a step.
#[derive(Debug)]
pub struct StepParts {
    /// Ascending by table. A table comes once for each key range that has rows of it.
    tables: Vec<(u32, TableSum)>,
    /// The tables that have no rows here but whose step advances, with their dims. The first part has an empty section of each.
    idle: BTreeMap<u32, usize>,
    keys: KeyRange,
    encoding: Encoding,
    non_finite_events: Vec<NonFiniteStepEvent>,
}

/// The rows of each part, as a position in [`StepParts::tables`] and a place in that sum.
#[derive(Debug)]
pub struct Division(Vec<Vec<(u32, u32)>>);

impl StepParts {
    /// Joins the sums of all ranges of `keys`.
    pub fn new(sums: Vec<StepSum>, keys: KeyRange, is_bf16: bool) -> Self {
        let (mut tables, mut non_finite_events) = (Vec::new(), Vec::new());
        let mut idle = BTreeMap::new();
        for sum in sums {
            let stepped = sum.tables.iter().filter(|(_, table)| table.is_stepped);
            idle.extend(stepped.map(|(number, table)| (*number, table.dim)));
            tables.extend(sum.tables.into_iter().filter(|(_, table)| !table.keys.is_empty()));
            non_finite_events.extend(sum.non_finite_events);
        }
        tables.sort_by_key(|(number, _)| *number);
        idle.retain(|idle, _| tables.binary_search_by_key(idle, |(number, _)| *number).is_err());
        StepParts {
            tables,
            idle,
            keys,
            encoding: if is_bf16 { Encoding::Bf16 } else { Encoding::F32 },
            non_finite_events,
        }
    }

    /// What the tables' policies took out of the gradients before they were added.
    pub fn non_finite_events(&self) -> &[NonFiniteStepEvent] {
        &self.non_finite_events
    }

    /// Looks up keys of a table, after [`StepSum::indexed`]. Finds the sum that has a key, and its place there.
    pub(super) fn finder<'a>(&'a self, table: u32) -> impl Fn(u64) -> Option<(&'a TableSum, usize)> {
        let later = &self.tables[self.tables.partition_point(|(number, _)| *number < table)..];
        let ranges = &later[..later.partition_point(|(number, _)| *number == table)];
        move |key| ranges.iter().find_map(|(_, range)| Some((range, range.place_of(key)?)))
    }

    /// Whether the step has a section of a table.
    pub(super) fn writes(&self, table: u32) -> bool {
        self.idle.contains_key(&table)
            || self.tables.binary_search_by_key(&table, |(number, _)| *number).is_ok()
    }

    /// The rate that the step brings for a table that it changes.
    pub(super) fn rate(&self, table: u32) -> Option<f32> {
        let at = self.tables.binary_search_by_key(&table, |(number, _)| *number).ok()?;
        self.tables[at].1.lr
    }

    /// Sets `values` to a row's sum as apply will decode it.
    pub(super) fn read_as_logged(&self, sum: &TableSum, place: usize, values: &mut Vec<f32>) {
        values.resize(sum.dim, 0.0);
        sum.read(place, values);
        if self.encoding == Encoding::Bf16 {
            values.iter_mut().for_each(|value| *value = bf16::from_f32(*value).to_f32());
        }
    }

    fn row_bytes(&self, table: &TableSum) -> usize {
        KEY_BYTES + self.encoding.row_bytes(table.dim) + usize::from(!table.occurrences.is_empty()) * 4
    }

    /// About how many bytes it takes as a single part.
    pub fn bytes(&self) -> usize {
        self.tables.iter().map(|(_, table)| SECTION_BYTES + table.keys.len() * self.row_bytes(table)).sum()
    }

    /// The number of parts that makes an entry about as long as a push, and none too long. A step without rows has one.
    pub fn count(&self) -> u32 {
        let bytes = self.bytes();
        let mut of = (bytes.div_ceil(PUSH_BODY_BYTES_MAX) as u32).clamp(1, PARTS_MAX);
        while of < PARTS_MAX && bytes > STEP_BODY_BYTES_HARD_MAX / 4 {
            let (ranges, mut sizes) = (self.ranges(of), vec![0usize; of as usize]);
            for (_, table) in &self.tables {
                let row_bytes = self.row_bytes(table);
                table.keys.iter().for_each(|key| sizes[ranges.number_of(*key) as usize] += row_bytes);
            }
            // Far below what an entry may have: another set of contributors may be cut as this one.
            if sizes.iter().all(|size| *size <= STEP_BODY_BYTES_HARD_MAX / 4) {
                break;
            }
            of = (of * 2).min(PARTS_MAX);
        }
        of
    }

    /// The keys of each of `of` parts.
    pub(super) fn ranges(&self, of: u32) -> EqualRanges {
        EqualRanges::new(self.keys, of)
    }

    /// Assigns every row to one of `of` parts.
    pub fn divide(&self, of: u32) -> Division {
        let rows: usize = self.tables.iter().map(|(_, table)| table.keys.len()).sum();
        let mut parts = Vec::from_iter((0..of).map(|_| Vec::with_capacity(rows / of as usize * 9 / 8)));
        let ranges = self.ranges(of);
        for (at, (_, table)) in (0..).zip(&self.tables) {
            for (place, key) in (0..).zip(&table.keys) {
                parts[ranges.number_of(*key) as usize].push((at, place));
            }
        }
        Division(parts)
    }

    /// The whole sum as one body. `step` is the clock that schedules go by.
    pub fn whole(&self, step: u64) -> Bytes {
        self.lay_out(&self.divide(1), 0, PushBodyBuilder::new).finish(0, 1, step)
    }

    /// The log entry for one part of a division.
    pub fn entry(&self, division: &Division, part: u32, entry: StepEntry) -> Bytes {
        let body = self.lay_out(division, part, StepEntry::builder);
        entry.encode(part, division.0.len() as u32, body)
    }

    /// `builder` is given the exact size of the body.
    fn lay_out(
        &self,
        division: &Division,
        part: u32,
        builder: fn(usize) -> PushBodyBuilder,
    ) -> PushBodyBuilder {
        let rows = &division.0[part as usize];
        let idle = self.idle.iter().filter(|_| part == 0);
        let table_of = |(at, _): &(u32, u32)| &self.tables[*at as usize];
        let sections = rows.chunk_by(|row, next| table_of(row).0 == table_of(next).0);
        let section_bytes =
            |rows: &[(u32, u32)]| SECTION_BYTES + rows.len() * self.row_bytes(&table_of(&rows[0]).1);
        let bytes = sections.clone().map(section_bytes).sum::<usize>() + idle.clone().count() * SECTION_BYTES;
        let mut body = builder(HEADER_BYTES + bytes);
        for (table, dim) in idle {
            body.section(*table, Operation::Gradient, self.encoding, *dim as u32, None, &[]);
        }
        let mut scratch = Scratch::default();
        for rows in sections {
            self.add_section(&mut body, rows, &mut scratch);
        }
        body
    }

    /// `rows` are of one table, and not empty.
    fn add_section(&self, body: &mut PushBodyBuilder, rows: &[(u32, u32)], scratch: &mut Scratch) {
        let Scratch { keys, occurrences, values } = scratch;
        keys.clear();
        occurrences.clear();
        for (at, place) in rows {
            let table = &self.tables[*at as usize].1;
            keys.push(table.keys[*place as usize]);
            occurrences.extend(table.occurrences.get(*place as usize));
        }
        let (number, TableSum { dim, lr, .. }) = &self.tables[rows[0].0 as usize];
        let lr = lr.filter(|_| !Mutant::StepRateNotLogged.is_on());
        let payload = if occurrences.is_empty() {
            body.section(*number, Operation::Gradient, self.encoding, *dim as u32, lr, keys)
        } else {
            body.counted_section(*number, self.encoding, *dim as u32, lr, keys, occurrences)
        };
        values.resize(*dim, 0.0);
        for (position, to) in payload.chunks_exact_mut(self.encoding.row_bytes(*dim)).enumerate() {
            if let Some((at, place)) = rows.get(position + PREFETCH_ROWS) {
                self.tables[*at as usize].1.prefetch(*place as usize);
            }
            let (at, place) = rows[position];
            self.write_row(&self.tables[at as usize].1, place as usize, to, values);
        }
    }

    #[inline]
    fn write_row(&self, table: &TableSum, place: usize, to: &mut [u8], values: &mut [f32]) {
        if self.encoding == Encoding::F32
            && let Some(bytes) = table.verbatim(place)
        {
            return to.copy_from_slice(bytes);
        }
        table.read(place, values);
        if self.encoding == Encoding::Bf16 {
            let to = to.as_chunks_mut().0.iter_mut();
            to.zip(values).for_each(|(raw, value)| *raw = bf16::from_f32(*value).to_le_bytes());
        } else {
            to.as_chunks_mut().0.iter_mut().zip(values).for_each(|(raw, value)| *raw = value.to_le_bytes());
        }
    }
}

/// Buffers for laying out a section.
#[derive(Default)]
struct Scratch {
    keys: Vec<u64>,
    occurrences: Vec<u32>,
    values: Vec<f32>,
}

#[cfg(test)]
mod tests {
    use std::ops::Range;
    use std::sync::Arc;

    use evershard_model::{Action, TableSchema};
    use evershard_proto::encoding::decode_row;
    use evershard_proto::key::key_of;
    use evershard_proto::push_body::PushBody;
    use evershard_proto::shard_command::ShardCommand;
    use evershard_proto::v1::{NonFinitePolicy, Optimizer, Sgd, TableDefinition, optimizer};

    use super::*;
    use crate::apply::PartBody;

    const DIM: u32 = 2;

    fn schemas() -> BTreeMap<u32, Arc<TableSchema>> {
        let schema = |number| {
            let name = format!("table {number}");
            let definition = TableDefinition { name, dim: DIM, ..Default::default() };
            (number, Arc::new(TableSchema::new(number, &definition).expect("valid")))
        };
        [1, 2].map(schema).into()
    }

    fn part(table: u32, rows: &[(u64, [f32; 2])]) -> Bytes {
        let mut builder = PushBodyBuilder::new(0);
        let keys: Vec<u64> = rows.iter().map(|row| key_of(table, row.0)).collect();
        let payload: Vec<u8> = rows.iter().flat_map(|row| row.1).flat_map(f32::to_le_bytes).collect();
        builder
            .section(table, Operation::Gradient, Encoding::F32, DIM, None, &keys)
            .copy_from_slice(&payload);
        builder.finish(0, 1, 0)
    }

    fn sum_in(
        count: u32,
        contributions: &[Vec<Bytes>],
        mean_over: Option<u32>,
        schemas: &BTreeMap<u32, Arc<TableSchema>>,
    ) -> StepParts {
        sum_read_as(PartBody::Resident, count, contributions, mean_over, schemas).expect("our own parts")
    }

    fn sum_read_as(
        body_of: impl Fn(Bytes) -> PartBody,
        count: u32,
        contributions: &[Vec<Bytes>],
        mean_over: Option<u32>,
        schemas: &BTreeMap<u32, Arc<TableSchema>>,
    ) -> std::io::Result<StepParts> {
        let ranges = EqualRanges::new(KeyRange::ALL, count);
        let read = |part: &Bytes| Ok(body_of(part.clone()));
        let sums =
            (0..count).map(|number| StepSum::of(contributions, read, mean_over, schemas, (ranges, number)));
        Ok(StepParts::new(sums.collect::<Result<_, _>>()?, KeyRange::ALL, false))
    }

    fn sum(contributions: &[Vec<Bytes>], mean_over: Option<u32>) -> StepParts {
        sum_in(3, contributions, mean_over, &schemas())
    }

    fn cut(sum: &StepParts, of: u32, parts: Range<u32>) -> Vec<Bytes> {
        let division = sum.divide(of);
        let body = |part| match ShardCommand::decode(&sum.entry(
            &division,
            part,
            StepEntry { job: 1, step: 9, ballot: None },
        )) {
            Ok(ShardCommand::Step { body, .. }) => body,
            other => panic!("not a part of a step: {other:?}"),
        };
        parts.map(body).collect()
    }

    /// Every row of the parts, by table and key.
    fn rows(bodies: &[Bytes]) -> BTreeMap<(u32, u64), Vec<u32>> {
        let mut rows = BTreeMap::new();
        for body in bodies {
            for section in PushBody::parse_step(body).expect("our own").sections() {
                for (row, key) in section.keys().enumerate() {
                    let mut values = [0.0; 2];
                    decode_row(section.encoding, section.row(row), &mut values);
                    let bits = values.map(f32::to_bits).to_vec();
                    assert_eq!(rows.insert((section.table, key), bits), None, "a key in two parts");
                }
            }
        }
        rows
    }

    #[test]
    fn a_table_has_the_rate_of_the_lowest_rank_that_names_one() {
        let rate = |table, lr| {
            let mut builder = PushBodyBuilder::new(0);
            builder.section(table, Operation::Gradient, Encoding::F32, DIM, Some(lr), &[]);
            builder.finish(0, 1, 0)
        };
        let schemas = [1, 2, 3].map(|number| {
            let sgd = Optimizer { kind: Some(optimizer::Kind::Sgd(Sgd { lr: 1.0 })), ..Default::default() };
            let definition =
                TableDefinition { name: "t".into(), dim: DIM, optimizer: Some(sgd), ..Default::default() };
            (number, Arc::new(TableSchema::new(number, &definition).expect("valid")))
        });
        let row = [(7, [1.0, 1.0])];
        let contributions = [
            vec![part(1, &row), part(2, &row)],
            vec![rate(1, 0.5), rate(3, 0.5)],
            vec![rate(1, 0.25), part(1, &[(8, [1.0, 1.0])])],
        ];
        let sum = sum_in(3, &contributions, None, &schemas.into());
        assert_eq!([1, 2].map(|table| sum.rate(table)), [Some(0.5), None]);
        let body = cut(&sum, 1, 0..1).remove(0);
        let sections = PushBody::parse_step(&body).expect("our own").sections();
        assert_eq!(Vec::from_iter(sections.map(|one| (one.table, one.lr))), [(1, Some(0.5)), (2, None)]);
    }

    #[test]
    fn contributions_are_added_in_their_order() {
        // In f32, 1e8 + 1 - 1e8 depends on the order.
        let contributions = [
            vec![part(1, &[(7, [1e8, -0.0])]), part(1, &[(7, [1.0, 0.0])])],
            vec![],
            vec![part(1, &[(7, [-1e8, 0.0]), (8, [1.0, -0.0])]), part(2, &[(7, [5.0, 5.0])])],
        ];
        let all = rows(&cut(&sum(&contributions, None), 1, 0..1));
        let expected = ((1e8f32 + 1.0) + -1e8).to_bits();
        assert_eq!(all[&(1, key_of(1, 7))], [expected, 0]);
        assert_eq!(all[&(1, key_of(1, 8))][1], (-0.0f32).to_bits(), "a value that stands alone is itself");
        assert_eq!(all.len(), 3);
        let mean = rows(&cut(&sum(&contributions, Some(4)), 1, 0..1));
        assert_eq!(mean[&(2, key_of(2, 7))], [1.25f32.to_bits(); 2]);
    }

    #[test]
    fn gradients_that_are_not_finite_are_taken_out_before_they_are_added_and_told_by_contributor() {
        let policies = [NonFinitePolicy::SkipRow, NonFinitePolicy::Clip];
        let schemas: BTreeMap<u32, Arc<TableSchema>> = schemas()
            .into_iter()
            .zip(policies)
            .map(|((number, known), policy)| {
                let definition = TableDefinition {
                    non_finite: policy.into(),
                    ..known.description().definition.expect("one")
                };
                (number, Arc::new(TableSchema::new(number, &definition).expect("valid")))
            })
            .collect();
        let (nan, inf) = (f32::NAN, f32::INFINITY);
        let contributions = [
            vec![part(1, &[(7, [1.0, 1.0]), (8, [nan, 1.0])]), part(2, &[(7, [1.0, nan])])],
            vec![part(1, &[(7, [2.0, 2.0])])],
            vec![part(1, &[(7, [-inf, 1.0]), (9, [inf, 1.0])]), part(2, &[(7, [1.0, -inf])])],
        ];
        let sum = sum_in(3, &contributions, None, &schemas);
        let all = rows(&cut(&sum, 1, 0..1));
        let bits = |values: [f32; 2]| values.map(f32::to_bits).to_vec();
        assert_eq!(all[&(1, key_of(1, 7))], bits([3.0, 3.0]));
        assert_eq!(all[&(2, key_of(2, 7))], bits([2.0, -f32::MAX]));
        assert_eq!(all.len(), 2, "rows 8 and 9 are left out");
        let told: Vec<_> = sum
            .non_finite_events()
            .iter()
            .map(|o| (o.contributor, o.table, o.action, o.rows.count, o.rows.first.id, o.rows.first.column))
            .collect();
        let (skipped, clipped) = (Action::Skipped, Action::Clipped);
        assert_eq!(
            told,
            [
                (0, 1, skipped, 1, 8, 0),
                (0, 2, clipped, 1, 7, 1),
                (2, 1, skipped, 2, 7, 0),
                (2, 2, clipped, 1, 7, 1)
            ]
        );
    }

    #[test]
    fn rows_that_fall_together_are_cut_until_they_fit() {
        // Neighbours in the space of keys: 3 MiB of rows in a thousandth of the range.
        let part = |from: u64| {
            let mut builder = PushBodyBuilder::new(0);
            let keys: Vec<u64> = (from..from + 100_000).map(|at| at << 37).collect();
            builder.section(1, Operation::Gradient, Encoding::F32, DIM, None, &keys);
            builder.finish(0, 1, 0)
        };
        let whole = sum(&[vec![part(0), part(100_000)]], None);
        let of = whole.count();
        let bodies = cut(&whole, of, 0..of);
        assert!(bodies.iter().all(|body| body.len() <= STEP_BODY_BYTES_HARD_MAX / 2), "{of} parts");
        assert_eq!(rows(&bodies).len(), 200_000);
    }

    #[test]
    fn parts_are_disjoint_and_whoever_goes_on_cuts_them_alike() {
        let many: Vec<(u64, [f32; 2])> = (0..40_000u64).map(|id| (id, [id as f32, 1.0])).collect();
        let whole = sum(&[vec![part(1, &many)], vec![part(2, &many[..10])]], None);
        let of = whole.count();
        assert!((3..=6).contains(&of), "{of} parts of 640 kB");
        let bodies = cut(&whole, of, 0..of);
        assert!(bodies.iter().all(|body| body.len() <= PUSH_BODY_BYTES_MAX));
        assert_eq!(rows(&bodies).len(), 40_010);
        assert_eq!(cut(&whole, of, 2..of), bodies[2..]);
        assert_eq!(cut(&whole, of, 1..2), bodies[1..2]);
        // Another set of contributors: no key changes its part.
        let fewer = cut(&sum(&[vec![part(1, &many[5..100])]], None), of, 0..of);
        for (one, other) in bodies.iter().zip(&fewer) {
            let (one, other) = (rows(std::slice::from_ref(one)), rows(std::slice::from_ref(other)));
            assert!(other.keys().all(|key| one.contains_key(key)));
        }
        assert_eq!(sum(&[vec![], vec![]], None).count(), 1);
        assert_eq!(cut(&sum(&[vec![], vec![]], None), 1, 0..1).len(), 1, "an empty step is a step");
    }

    #[test]
    fn any_number_of_ranges_gives_the_same_rows_in_the_same_parts() {
        let of_rank = |rank: u64| {
            let rows = Vec::from_iter(
                (0..500).map(|at| (at * rank % 701, [1.0 / (at + rank) as f32, 1e7 / rank as f32])),
            );
            vec![part(2, &rows), part(1, &rows[..99])]
        };
        let contributions = Vec::from_iter((1..6).map(of_rank));
        let parts = |count| {
            let bodies = cut(&sum_in(count, &contributions, Some(5), &schemas()), 5, 0..5);
            assert!(
                bodies
                    .iter()
                    .all(|body| PushBody::parse_step(body).expect("our own").sections().count() == 2)
            );
            Vec::from_iter(bodies.chunks(1).map(rows))
        };
        for count in 2..=8 {
            assert_eq!(parts(count), parts(1), "{count} ranges");
        }
    }

    #[test]
    fn rows_left_in_their_parts_give_the_bits_of_a_plain_sum() {
        let of_rank = |rank: u64| {
            let ids = Vec::from_iter((0..300).map(|at| at * rank));
            let encoding = Encoding::ALL[rank as usize % 4];
            let mut builder = PushBodyBuilder::new(0);
            let payload = builder.id_section(1, (Operation::Gradient, encoding), (DIM, None), &ids, &[]);
            // Below 64 in each byte, a value is finite in every encoding.
            payload.iter_mut().zip(rank..).for_each(|(byte, at)| *byte = 48 + (at * 7 % 13) as u8);
            vec![builder.finish(0, 1, 0)]
        };
        let contributions = Vec::from_iter((1..6).map(of_rank));
        let mut plain = BTreeMap::<(u32, u64), [f32; 2]>::new();
        for section in
            contributions.iter().flat_map(|parts| PushBody::parse(&parts[0]).expect("ours").sections())
        {
            for (row, key) in section.keys().enumerate() {
                let mut values = [0.0; 2];
                decode_row(section.encoding, section.row(row), &mut values);
                let add = |sum: &mut [f32; 2]| *sum = [sum[0] + values[0], sum[1] + values[1]];
                plain.entry((1, key)).and_modify(add).or_insert(values);
            }
        }
        let mixed = |part: Bytes| {
            if part.len().is_multiple_of(3) { PartBody::Loaded(part) } else { PartBody::Resident(part) }
        };
        for mean_over in [None, Some(1), Some(5)] {
            let bits =
                |sum: &[f32; 2]| sum.map(|value| (value / mean_over.unwrap_or(1) as f32).to_bits()).to_vec();
            let expected = BTreeMap::from_iter(plain.iter().map(|(key, sum)| (*key, bits(sum))));
            for body_of in [PartBody::Resident, PartBody::Loaded, mixed] {
                let sum = sum_read_as(body_of, 2, &contributions, mean_over, &schemas()).expect("ours");
                assert_eq!(rows(&cut(&sum, 3, 0..3)), expected);
                assert_eq!(rows(&[sum.whole(9)]), expected);
            }
        }
    }

    #[test]
    fn a_sum_keeps_the_parts_that_are_resident_and_no_spilled_one() {
        let contributions = [vec![part(1, &[(7, [1.0, 1.0])])]];
        for (body_of, is_kept) in [(PartBody::Resident as fn(_) -> _, true), (PartBody::Loaded, false)] {
            let _sum = sum_read_as(body_of, 1, &contributions, None, &schemas());
            assert_eq!(!contributions[0][0].is_unique(), is_kept);
        }
    }

    #[test]
    fn a_part_with_a_flipped_bit_is_not_summed() {
        let intact = [7, 8, 9, 10].map(|id| part(1, &[(id, [1.0, 1.0])]));
        // Bytes 2 and 3 are reserved, and the first two say how the rest is read.
        for (at, bit) in (0..4).flat_map(|at| (32..intact[0].len() * 8).map(move |bit| (at, bit))) {
            let mut flipped = intact[at].to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let mut parts = intact.to_vec();
            parts[at] = flipped.into();
            assert!(
                sum_read_as(PartBody::Resident, 3, &[parts], None, &schemas()).is_err(),
                "part {at}, bit {bit}"
            );
        }
    }

    #[test]
    fn a_bf16_sum_is_rounded_once_to_the_nearest_value() {
        // Alone, each small term would be rounded away. The second column is a tie, which goes to the even value.
        let metadata = part(1, &[(7, [3.0 / 1024.0, 1.0 / 512.0])]);
        let contributions = [vec![part(1, &[(7, [1.0, 1.0])])], vec![metadata.clone()], vec![metadata]];
        let rounded = StepParts { encoding: Encoding::Bf16, ..sum(&contributions, None) };
        let bodies = cut(&rounded, 1, 0..1);
        assert_eq!(rows(&bodies)[&(1, key_of(1, 7))], [1.0 + 1.0 / 128.0, 1.0].map(f32::to_bits));
        assert_eq!(bodies[0].len(), HEADER_BYTES + SECTION_BYTES + KEY_BYTES + 4);
    }
}
