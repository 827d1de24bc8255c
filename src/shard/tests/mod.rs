//! The shard as a whole: its machine over a real store, against a slow reference, through flushes, crashes and installs.

mod apply;
mod clear;
mod cold;
mod concurrent;
mod crash;
mod cut;
mod cut_given_up;
mod harness;
mod hostile;
mod hot;
mod known_bugs;
mod large_evictions;
mod load;
mod non_finite;
mod overtaken;
mod prepared;
mod preview;
mod reference;
mod replay;
mod rules;
mod script;
mod scrub;
mod space;
mod sweep;
mod tensor;
mod warm_up;
