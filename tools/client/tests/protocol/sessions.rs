//! Sessions are renewed in time, as long as they are used, and no longer; one that has ended is replaced where nobody can tell.

use std::assert_matches;
use std::sync::atomic::Ordering;
use std::time::Duration;

use evershard::{ClientOptions, Error, ErrorKind};

use crate::fake_node::{FakeNode, begin, one_node, table};

#[tokio::test]
async fn a_session_is_renewed_at_a_third_of_its_lease_until_it_is_given_up() {
    let mut node = FakeNode::start().await;
    node.state.lease_seconds.store(1, Ordering::SeqCst);
    let options = ClientOptions { deadline: Duration::from_secs(2), ..ClientOptions::default() };
    let table = table(&[&node], 1, 1, options).await;
    let one = begin(&table, 1).await;
    let first = node.content(1).await;
    let error = one.wait().await.unwrap_err();
    assert_matches!(error, Error::PartialPush(_));
    let renewed = std::mem::take(&mut *node.state.renewed.lock());
    assert!(renewed.len() >= 3 && renewed.iter().all(|s| *s == first.session), "{renewed:?}");

    drop(error);
    let two = begin(&table, 2).await;
    let second = node.content(1).await;
    assert_ne!(second.session, first.session);
    // A renewal of the first one may be on its way.
    tokio::time::sleep(Duration::from_millis(200)).await;
    node.state.renewed.lock().clear();
    tokio::time::sleep(Duration::from_millis(1500)).await;
    let renewed = node.state.renewed.lock().clone();
    assert!(renewed.len() >= 2 && renewed.iter().all(|s| *s == second.session), "{renewed:?}");
    second.apply(7);
    two.wait().await.unwrap();
}

#[tokio::test]
async fn with_nothing_outstanding_an_ended_session_is_replaced_unheard() {
    let (mut node, table) = one_node().await;
    let one = begin(&table, 1).await;
    let c1 = node.content(1).await;
    let session = c1.session;
    c1.apply(7);
    one.wait().await.unwrap();
    // A checkpoint was restored, say.
    let (two, three) = (begin(&table, 2).await, begin(&table, 3).await);
    let (c2, _c3) = (node.content(2).await, node.content(3).await);
    c2.fail(ErrorKind::SessionExpired);
    let (c2, c3) = (node.content(1).await, node.content(2).await);
    assert!(c2.session != session && c3.session == c2.session, "{c2:?}, {c3:?}");
    assert_eq!((c2.ids.as_slice(), c3.ids.as_slice()), (&[2][..], &[3][..]));
    c2.apply(8);
    c3.apply(9);
    two.wait().await.unwrap();
    three.wait().await.unwrap();
    node.silence().await;
}

#[tokio::test]
async fn a_restored_group_gets_a_new_session() {
    let (mut node, table) = one_node().await;
    let one = begin(&table, 1).await;
    let before = node.content(1).await;
    let session = before.session;
    before.apply(7);
    one.wait().await.unwrap();
    node.restore();
    table.client().routing().await.unwrap();
    let two = begin(&table, 2).await;
    let after = node.content(1).await;
    assert_ne!(after.session, session);
    after.apply(1);
    two.wait().await.unwrap();
}

#[tokio::test]
async fn what_may_have_been_applied_before_its_session_ended_is_unknown() {
    let (mut node, table) = one_node().await;
    let one = begin(&table, 1).await;
    let c1 = node.content(1).await;
    let session = c1.session;
    // Applied or not: its answer is lost.
    c1.fail(ErrorKind::Unavailable);
    node.content(1).await.fail(ErrorKind::SessionExpired);
    let error = one.wait().await.unwrap_err();
    assert!(error.to_string().contains("SessionExpired"), "{error}");
    node.silence().await;
    let two = begin(&table, 2).await;
    let c2 = node.content(1).await;
    assert_ne!(c2.session, session);
    // A new one that has ended as well is no passing trouble.
    c2.fail(ErrorKind::SessionExpired);
    node.content(1).await.fail(ErrorKind::SessionExpired);
    let error = two.wait().await.unwrap_err();
    assert_matches!(&error, Error::Refused(refusal) if refusal.kind == ErrorKind::SessionExpired,
        "{error}");
}
