//! Keeps the actor ids of the vnodes across a clean shutdown. `context::succession` decides whether
//! the next run may use them.

use quorate_protocol::VnodeId;
use quorate_storage::{Batch, DurabilityLevel};

use crate::replica::disk::Disk;
use crate::replica::rows::seal::{self, Seal, Ticket};
use crate::replica::vnodes::Vnodes;
use crate::replica::vnodes::dots::generator::DotGenerator;

impl Vnodes {
    /// Stores the actor ids of those of these vnodes that have counter totals. No dot may be
    /// created afterwards.
    pub(crate) fn seal_actors<W>(
        &mut self,
        disk: &mut Disk<W>,
        vnodes: &[VnodeId],
        ticket: Ticket,
    ) {
        let dots: Vec<_> = vnodes
            .iter()
            .filter_map(|id| Some((*id, self.loaded_generator(*id)?.to_sealed()?)))
            .collect();
        if !dots.is_empty() && disk.disk_failure().is_none() {
            let mut batch = Batch::new();
            seal::put(&Seal { ticket, dots }, &mut batch);
            disk.commit_unchecked(batch, DurabilityLevel::Written);
        }
    }

    /// Takes the seal of the previous run from the disk, and gives its actor ids to the loaded
    /// vnodes, which do not use them yet. Returns the seal's ticket.
    pub(crate) fn unseal_actors<W>(&mut self, disk: &mut Disk<W>) -> Option<Ticket> {
        let stored = seal::get(disk.storage()).transpose()?;
        // After a crash, the next run would not know whether this one has lost a total.
        let mut batch = Batch::new();
        seal::delete(&mut batch);
        disk.commit_unchecked(batch, DurabilityLevel::Written);
        let Seal { ticket, dots } = stored.ok()?;
        for (id, dot) in dots {
            if let Some(generator) = self.loaded_generator(id) {
                *generator = DotGenerator::from_sealed(dot);
            }
        }
        Some(ticket)
    }

    /// Lets the vnodes continue with their sealed actor ids.
    pub(crate) fn resume_actors(&mut self) {
        self.generators().for_each(DotGenerator::resume);
    }

    /// Makes the vnodes give up the actor ids of earlier runs.
    pub(crate) fn abandon_sealed_actors(&mut self) {
        self.generators().for_each(DotGenerator::abandon_sealed);
    }

    fn loaded_generator(&mut self, id: VnodeId) -> Option<&mut DotGenerator> {
        Some(self.dots_mut(id)?.seen_and_generator().1)
    }

    fn generators(&mut self) -> impl Iterator<Item = &mut DotGenerator> {
        let loaded = self.by_id.values_mut().filter_map(|vnode| vnode.dots_mut());
        loaded.map(|dots| dots.seen_and_generator().1)
    }
}
