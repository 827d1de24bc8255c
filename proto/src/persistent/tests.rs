//! The persistent collections against plain vectors.

use std::collections::{BTreeMap, BTreeSet};

use proptest::collection::vec;
use proptest::prelude::*;
use prost::Message;

use super::*;
use crate::v1::{JobData, MetaJob, MetaState, PartitionLease, StepContributor};

#[test]
fn a_copy_shares_all_jobs_but_the_one_that_changed() {
    let jobs = (0..300).rev().map(|number| MetaJob { number, ..MetaJob::default() }).collect();
    let before = MetaState { jobs, ..MetaState::default() };
    let mut after = before.clone();
    assert_eq!(after.jobs.remove(9).number, 290);
    after.jobs.numbered_mut(7).unwrap().step = 1;
    let is_own = |job: &&MetaJob| !std::ptr::eq(*job, before.jobs.numbered(job.number).unwrap());
    assert_eq!(Vec::from_iter(after.jobs.iter().filter(is_own).map(|job| job.number)), [7]);
    assert_eq!((before.jobs.numbered(7).unwrap().step, after.jobs.numbered(290)), (0, None));
    assert_eq!(MetaState::decode(&after.encode_to_vec()[..]).unwrap(), after);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn leases_and_their_follower_match_a_plain_list(actions in vec((0..8_u8, any::<usize>()), 0..2000)) {
        let (mut open, mut plain) = (Leases::default(), Vec::<PartitionLease>::new());
        let (mut changes, mut copy) = (LeaseChanges::default(), BTreeMap::new());
        for (partition, (action, random)) in (0_u32..).zip(actions) {
            let change = |lease: &mut PartitionLease| {
                lease.holder = (partition % 5 > 0).then_some(StepContributor { rank: partition % 3, epoch: 1 });
                lease.pending = (partition % 2 > 0).then(Default::default);
            };
            match (action, random.checked_rem(plain.len())) {
                (0, Some(at)) => assert_eq!(open.remove(plain[at].partition), Some(plain.remove(at))),
                (1 | 2, Some(at)) => {
                    open.update(plain[at].partition, change);
                    change(&mut plain[at]);
                }
                (3, _) => {
                    let (removed, changed) = changes.take(&open, random % 32);
                    removed.iter().for_each(|number| assert!(copy.remove(number).is_some()));
                    copy.extend(changed.iter().map(|lease| (lease.partition, PartitionLease::clone(lease))));
                    prop_assert!(removed.len() + changed.len() == random % 32 || copy.values().eq(&plain));
                }
                _ => {
                    let lease = PartitionLease { partition, name: partition.to_string(), ..Default::default() };
                    open.push(lease.clone());
                    plain.push(lease);
                }
            }
        }
        prop_assert!(plain.iter().all(|lease| open.named(&lease.name) == Some(lease)));
        prop_assert_eq!(open.pending(), Vec::from_iter(plain.iter().filter_map(|it| it.pending.map(|_| it.partition))));
        let rank = |holder: Option<StepContributor>| holder.map(|it| it.rank);
        let held = BTreeSet::from_iter(plain.iter().map(|it| (rank(it.holder), it.partition)));
        prop_assert!(open.holders().flat_map(|it| open.held_by(it).map(move |number| (rank(it), number))).eq(held));
        let (data, mut bytes) = (JobData { open, ..JobData::default() }, Vec::new());
        prost::encoding::message::encode_repeated(3, &plain, &mut bytes);
        prop_assert_eq!((data.encoded_len(), data.encode_to_vec()), (bytes.len(), bytes));
    }
}
