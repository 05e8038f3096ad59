//! Releases of a program that keeps an account.

use coracle::effects::EffectError;
use coracle::{Context, Machine, Tables, versions};
use serde::{Deserialize, Serialize};

/// The first release.
pub mod v1 {
    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    pub struct Account {
        balance: u64,
    }

    #[derive(Serialize, Deserialize)]
    pub enum Command {
        Deposit { euros: u64 },
    }

    impl Machine for Account {
        type Command = Command;
        type Query = ();
        type Reply = u64;
        type Error = ();

        fn apply(
            &mut self,
            _: &mut Context<Self>,
            Command::Deposit { euros }: Command,
        ) -> Result<u64, ()> {
            self.balance += euros;
            Ok(self.balance)
        }

        fn query(&self, _: &Tables, (): ()) -> Result<u64, ()> {
            Ok(self.balance)
        }
    }
}

/// Counts in cents, and charges a fee.
pub mod v2 {
    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    pub struct Account {
        balance: u64,
    }

    #[derive(Serialize, Deserialize)]
    pub enum Command {
        Deposit { euros: u64 },
        Interest { cents: u64 },
    }

    impl Machine for Account {
        const VERSION: u32 = 2;

        fn version_of(command: &Command) -> u32 {
            if matches!(command, Command::Interest { .. }) { 2 } else { 1 }
        }

        fn migrate(&mut self, _: &mut Context<Self>, version: u32) -> Result<(), EffectError> {
            if version == 2 {
                self.balance *= 100; // from euros to cents
            }
            Ok(())
        }

        fn apply(&mut self, _: &mut Context<Self>, command: Command) -> Result<u64, ()> {
            self.balance += match command {
                Command::Deposit { euros } if versions::in_effect() < 2 => euros,
                Command::Deposit { euros } => euros * 99, // a fee of 1 %
                Command::Interest { cents } => cents,
            };
            Ok(self.balance)
        }

        fn query(&self, _: &Tables, (): ()) -> Result<u64, ()> {
            Ok(self.balance)
        }

        type Command = Command;
        type Query = ();
        type Reply = u64;
        type Error = ();
    }
}

/// Adds fields of the type `B` to the command and the state, without a new version. Earlier data
/// is readable only if `B` is an `Option`.
pub mod careless {
    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    pub struct Account<B> {
        balance: u64,
        last_bonus: B,
    }

    #[derive(Serialize, Deserialize)]
    pub enum Command<B> {
        Deposit { euros: u64, bonus: B },
    }

    impl<B> Machine for Account<B>
    where
        B: Copy + Default + Into<Option<u64>> + Serialize + serde::de::DeserializeOwned + 'static,
    {
        type Command = Command<B>;
        type Query = ();
        type Reply = u64;
        type Error = ();

        fn apply(
            &mut self,
            _: &mut Context<Self>,
            Command::Deposit { euros, bonus }: Command<B>,
        ) -> Result<u64, ()> {
            self.balance += euros + bonus.into().unwrap_or(0);
            self.last_bonus = bonus;
            Ok(self.balance)
        }

        fn query(&self, _: &Tables, (): ()) -> Result<u64, ()> {
            Ok(self.balance)
        }
    }
}
