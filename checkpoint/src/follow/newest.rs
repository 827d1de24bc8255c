//! Finds the newest checkpoint of a target again and again, and reads each manifest once.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::manifest::Content;
use crate::name::CheckpointName;
use crate::target::{Target, TargetError};

/// A manifest is stored after its checkpoint was created, but the store's clock may be behind by this much.
const SKEW_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(super) struct Newest {
    /// By name and time of storing, when the checkpoint was created.
    created: BTreeMap<(CheckpointName, u64), u64>,
    /// With the time of storing.
    last: Option<(u64, Arc<Content>)>,
}

impl Newest {
    /// By the time of creation, which a copy or a renaming of the manifest does not change.
    pub(super) async fn find(&mut self, target: &Target) -> Result<Option<Arc<Content>>, TargetError> {
        let mut listed = target.list().await?;
        listed.sort_by_key(|listed| Reverse(listed.created_ms));
        let (mut created, mut best) = (BTreeMap::new(), None);
        for listed in listed {
            let (name, stored_ms) = (listed.name, listed.created_ms);
            let newest_ms = best.as_ref().map(|(created_ms, _, _)| *created_ms);
            if newest_ms > Some(stored_ms.saturating_add(SKEW_MS)) {
                break;
            }
            let created_ms = match self.created.get(&(name.clone(), stored_ms)) {
                Some(created_ms) => *created_ms,
                None => match target.get_manifest(&name).await {
                    Ok(content) => {
                        let created_ms = content.created_ms;
                        if newest_ms < Some(created_ms) {
                            self.last = Some((stored_ms, Arc::new(content)));
                        }
                        created_ms
                    }
                    // It was pruned, or is damaged and behind an intact one.
                    Err(TargetError::Unknown { .. }) => continue,
                    Err(error) if error.is_damage() && best.is_some() => continue,
                    Err(error) => return Err(error),
                },
            };
            created.insert((name.clone(), stored_ms), created_ms);
            best = best.max(Some((created_ms, stored_ms, name)));
        }
        self.created = created;
        let Some((_, stored_ms, name)) = best else { return Ok(None) };
        let content = match self.last.take().filter(|(at, last)| (*at, &last.name) == (stored_ms, &name)) {
            Some((_, content)) => content,
            None => Arc::new(target.get_manifest(&name).await?),
        };
        self.last = Some((stored_ms, Arc::clone(&content)));
        Ok(Some(content))
    }
}
