//! The model accepts what the guarantees allow, and nothing else.

use super::*;

fn at(seconds: u64) -> Time {
    Time::from_secs(seconds)
}

fn during(from: u64, to: u64) -> Window {
    Window { from: at(from), to: at(to) }
}

/// Takes one second.
fn write(rows: &mut Rows, change: Change, ids: &[u64], number: f32, begin: u64) {
    rows.begin_at(0, change, ids, number, at(begin));
    rows.acknowledge_unless_undone(false, at(begin + 1));
}

/// Which of absent, 1, 2 and 3 row 0 can be.
fn allowed(rows: &Rows, from: u64, to: u64) -> Vec<Option<u8>> {
    let fits = |value: &Option<u8>| {
        let seen = value.iter().map(|value| (0, f32::from(*value))).collect();
        rows.resolve(during(from, to), &seen).is_ok()
    };
    [None, Some(1), Some(2), Some(3)].into_iter().filter(fits).collect()
}

#[test]
fn a_write_is_optional_only_while_it_is_in_flight() {
    let mut rows = Rows::new(Family::Plain);
    write(&mut rows, Change::Add, &[0], 1.0, 10);
    write(&mut rows, Change::Push, &[0], -1.0, 20);
    assert_eq!(allowed(&rows, 0, 9), [None]);
    assert_eq!(allowed(&rows, 12, 19), [Some(1)]);
    assert_eq!(allowed(&rows, 19, 20), [Some(1), Some(2)]);
    assert_eq!(allowed(&rows, 22, 23), [Some(2)]);
    rows.may_lose(at(15));
    assert_eq!(allowed(&rows, 30, 31), [Some(1), Some(2)]);
}

#[test]
fn admission_counts_survive_a_checkpoint() {
    let mut rows = Rows::new(Family::Admission);
    write(&mut rows, Change::Push, &[0], -1.0, 0);
    write(&mut rows, Change::Push, &[0], -1.0, 2);
    let mut restored = rows.resolve(during(4, 5), &Seen::new()).unwrap();
    write(&mut restored, Change::Push, &[0], -1.0, 10);
    assert_eq!(allowed(&restored, 12, 13), [Some(1)]);
}

#[test]
fn time_between_a_checkpoint_and_its_restore_does_not_age_rows() {
    let mut rows = Rows::new(Family::Expiry);
    write(&mut rows, Change::Add, &[0], 1.0, 0);
    write(&mut rows, Change::Add, &[0], 1.0, 2);
    assert_eq!(allowed(&rows, 4, 7), [Some(2)]);
    assert_eq!(allowed(&rows, 8, 9), [None, Some(2)]);
    let mut restored = rows.resolve(during(4, 5), &Seen::from([(0, 2.0)])).unwrap();
    restored.resume(at(100));
    assert_eq!(allowed(&restored, 101, 102), [Some(2)]);
    write(&mut restored, Change::Add, &[0], 1.0, 104);
    assert_eq!(allowed(&restored, 106, 107), [Some(1), Some(3)]);
}

#[test]
fn max_rows_evicts_only_the_oldest_of_equally_frequent_rows() {
    let mut rows = Rows::new(Family::MaxRows);
    let whole = [(0, u64::MAX)];
    for id in 0..=family::MAX_ROWS {
        write(&mut rows, Change::Push, &[id], -1.0, 2 * id);
        rows.apply_cap(1, &whole.into(), at(2 * id));
    }
    let without =
        |gone| (0..=family::MAX_ROWS).filter(|id| *id != gone).map(|id| (id, 1.0)).collect::<Seen>();
    assert!(rows.resolve(during(90, 91), &without(0)).is_ok());
    assert!(rows.resolve(during(90, 91), &without(1)).is_err());
    let table = (1, Family::MaxRows.eviction().unwrap());
    assert!(rows.overdue(&without(0), table, &whole, at(90)).is_none());
    assert!(rows.overdue(&without(99), table, &whole, at(90)).is_some());
}

#[test]
fn a_row_that_outlived_a_rule_is_safe_from_it_until_a_restore() {
    for family in [Family::MaxRows, Family::MinL2, Family::Expiry] {
        let (mut rows, whole) = (Rows::new(family), [(0, u64::MAX)].into());
        write(&mut rows, Change::Add, &[0, 1], 3.0, 0);
        let (all, without) = (Seen::from([(0, 3.0), (1, 3.0)]), Seen::from([(1, 3.0)]));
        let may_evict = |rows: &mut Rows, now| {
            rows.apply_cap(1, &whole, at(now));
            rows.resolve(during(now, now), &without).is_ok()
        };
        assert!(!may_evict(&mut rows, 3), "{family:?}");
        for (percent, now) in [(50, 4), (150, 6)] {
            let rule = family.eviction_scaled(percent, 2);
            rows.begin_rule(rule, at(now));
            assert!(may_evict(&mut rows, now), "{family:?}");
            rows.end_rule(rule, during(now, now + 1), &all);
        }
        assert!(!may_evict(&mut rows, 8), "{family:?}");
        let mut restored = rows.resolve(during(8, 8), &all).unwrap();
        restored.resume(at(100));
        assert!(may_evict(&mut restored, 100), "{family:?}");
    }
}

#[test]
fn a_size_is_exact_unless_a_write_is_in_flight() {
    let mut rows = Rows::new(Family::Plain);
    write(&mut rows, Change::Add, &[0, 1, 2], 1.0, 10);
    write(&mut rows, Change::Remove, &[2, 3], 1.0, 20);
    assert_eq!(
        [5, 10, 15, 20, 25].map(|now| rows.sizes(during(now, now))),
        [0..=0, 0..=3, 3..=3, 2..=3, 2..=2]
    );
}

#[test]
fn a_repeated_batch_counts_twice_only_outside_bsp_and_before_its_tick() {
    for (is_bsp, counts) in [(true, vec![1]), (false, vec![2])] {
        let mut samples = Samples::new(is_bsp);
        for attempt in 0..3 {
            let now = at(10 * attempt);
            samples.begin_push(&[0], now);
            samples.end_push(&[0], now);
            samples.begin_tick(&[0], attempt, now);
            if attempt > 0 {
                samples.end_tick(&[0], attempt + 1, Window { from: now, to: now });
            }
        }
        let fits =
            |count: &u8| samples.resolve(during(40, 41), None, &[(0, f32::from(*count))].into()).is_ok();
        assert_eq!((0..4).filter(fits).collect::<Vec<u8>>(), counts);
    }
}

#[test]
fn a_table_exists_from_its_creation_to_its_drop() {
    let mut model = Model::default();
    for (contents, begin) in [(Some(Rows::new(Family::Plain).into()), 10), (None, 20)] {
        model.begin_change("t", contents, at(begin));
        model.end_change("t", at(begin + 2));
    }
    let fits =
        |now| [None, Some(&Seen::new())].map(|seen| model.resolve("t", during(now, now), None, seen).is_ok());
    assert_eq!(
        [5, 11, 15, 21, 25].map(fits),
        [[true, false], [true, true], [false, true], [true, true], [true, false]]
    );
}

#[test]
fn an_update_count_neither_stalls_nor_returns_to_zero() {
    let mut rows = Rows::new(Family::Half);
    rows.begin_at(1, Change::Assign, &[7], 1.0, at(1));
    rows.set_updates(|_| u32::MAX);
    rows.begin_at(2, Change::Push, &[7], -2.0, at(2));
    let rows = rows.resolve(Window { from: at(3), to: at(3) }, &[(7, 3.0)].into()).unwrap();
    let counts: [u64; 4] = [1 << 31, u32::MAX.into(), 0, (1 << 31) + 1];
    let allowed = counts.map(|count| rows.check_updates(&[(7, count)].into()).is_ok());
    assert_eq!(allowed, [true, false, false, false]);
}
