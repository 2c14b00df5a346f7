//! Things that go wrong on purpose.

pub mod calendar;
pub mod chaos;
pub mod flapping;
pub mod sabotage;
pub mod victim;
