//! Encodes and decodes the changes and surveys of format 4.

use std::time::Duration;

use super::message::{read_heartbeat, write_heartbeat};
use super::{DecodeError, Reader, Writer};
use crate::change::{ChangeStep, TopologyChange};
use crate::ids::ClusterId;
use crate::survey::{SurveyScope, VoterSurvey};

impl TopologyChange {
    pub(super) fn encode(&self, out: &mut Writer) {
        out.u64(self.cluster.0).u64(self.base).u64(self.epoch).u32(self.checksum);
        out.list(&self.steps, |out, step| _ = out.blob(&step.new).u32(step.from).u32(step.length));
    }

    pub(super) fn decode(input: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            cluster: ClusterId(input.u64()?),
            base: input.u64()?,
            epoch: input.u64()?,
            checksum: input.u32()?,
            steps: input.list(u16::MAX.into(), |input| {
                let new = input.blob()?.to_vec();
                Ok(ChangeStep { new, from: input.u32()?, length: input.u32()? })
            })?,
        })
    }
}

impl SurveyScope {
    pub(super) fn decode(input: &mut Reader<'_>) -> Result<Self, DecodeError> {
        input.one_of([Self::Remarkable, Self::All])
    }
}

impl VoterSurvey {
    pub(super) fn encode(&self, out: &mut Writer) {
        out.u64(self.cluster.0).u8(self.scope as u8).flag(self.is_complete).u64(self.oldest_epoch);
        out.list(&self.heartbeats, |out, (heartbeat, age)| {
            write_heartbeat(out.u16(age.as_millis() as u16), heartbeat);
        });
    }

    pub(super) fn decode(input: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            cluster: ClusterId(input.u64()?),
            scope: SurveyScope::decode(input)?,
            is_complete: input.flag()?,
            oldest_epoch: input.u64()?,
            heartbeats: input.list(input.entries_max(), |input| {
                let age = Duration::from_millis(input.u16()?.into());
                Ok((read_heartbeat(input)?, age))
            })?,
        })
    }
}
