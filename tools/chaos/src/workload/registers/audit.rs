//! Judges what clients were told of the registers, while they go on.
//!
//! Not here: the judgement itself (`linearizability`).

use std::sync::Arc;
use std::time::Duration;

use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

use super::record::Record;
use crate::checks::{Checks, Promise};
use crate::linearizability::{Flaw, Operation, Register, pieces};

const EVERY: Duration = Duration::from_secs(1);

/// Judges what was done every second, and the rest when all `visitors` have ended.
pub(super) async fn audit(mut visitors: JoinSet<()>, record: Arc<Record>, checks: Arc<Checks>) {
    // A row that was never assigned reads as zeros, which is the value 0.
    let mut registers: Vec<Register> = (0..record.registers()).map(|_| Register::new(0)).collect();
    loop {
        let is_over = timeout(EVERY, await_all(&mut visitors, &checks)).await.is_ok();
        let (history, told) = (record.take(), Arc::clone(&checks));
        // A long search must not keep clients waiting.
        let judged = spawn_blocking(move || {
            judge(&mut registers, history, &told);
            registers
        });
        match judged.await {
            Ok(judged) => registers = judged,
            Err(error) => return checks.unknown(Promise::Order, format!("the search ended: {error}")),
        }
        if is_over {
            return;
        }
    }
}

async fn await_all(visitors: &mut JoinSet<()>, checks: &Checks) {
    while let Some(ended) = visitors.join_next().await {
        if let Err(error) = ended {
            checks.unknown(Promise::Order, format!("a client of the registers ended: {error}"));
        }
    }
}

/// `history` is by register, and ends where nobody was under way.
fn judge(registers: &mut [Register], history: Vec<Vec<Operation>>, checks: &Checks) {
    for (number, (register, operations)) in registers.iter_mut().zip(history).enumerate() {
        for piece in pieces(operations) {
            let operations = piece.len() as u64;
            match register.check(&piece) {
                Ok(()) => checks.held_times(Promise::Order, operations),
                Err(Flaw::Broken(why)) => checks.broken(Promise::Order, format!("register {number}: {why}")),
                Err(Flaw::Unknown(why)) => {
                    checks.unknown(Promise::Order, format!("register {number}: {why}"))
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;
    use crate::checks::Verdict;
    use crate::workload::registers::record::Action;

    #[tokio::test]
    async fn everything_is_judged_before_the_audit_ends() {
        for (read, verdict) in [(2, Verdict::Valid), (1, Verdict::Invalid)] {
            let (record, checks) = (Arc::new(Record::new(3)), Arc::new(Checks::default()));
            let mut visitors = JoinSet::new();
            let visited = Arc::clone(&record);
            visitors.spawn(async move {
                for expected in [1, 2] {
                    let call = visited.call(2, 0, Action::Assign).unwrap();
                    assert_eq!(call.value(), expected);
                    call.answer(expected);
                    // Two times that are equal are no order.
                    sleep(Duration::from_millis(1)).await;
                }
                visited.call(2, 1, Action::ReadByQuorum).unwrap().answer(read);
            });
            audit(visitors, record, Arc::clone(&checks)).await;
            let findings = checks.findings().remove(&Promise::Order).unwrap();
            assert_eq!(findings.verdict(), verdict, "{findings:?}");
            if verdict == Verdict::Valid {
                assert_eq!(findings.held, 3);
            } else {
                assert!(findings.broken[0].starts_with("register 2: it held 2 "), "{findings:?}");
                assert!(findings.broken[0].contains("client 1 reads 1"), "{findings:?}");
            }
        }
    }
}
