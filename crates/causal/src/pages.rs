//! A paged version vector with gaps. Its pages split like the leaves of a B-tree, so that a replica
//! persists only the dirty ones.

use std::collections::{BTreeMap, BTreeSet};

use crate::{Actor, DecodeError, Dot, DotSet, DotView, IntervalSet, Reader};

/// The default page size limit, in bytes. A page that exceeds it is split.
///
/// A node rewrites a page for each dot that it adds, so larger pages would make replicating a key
/// write more bytes than a put does. Smaller pages would raise the memory cost per gap, which is
/// currently about four bytes.
pub const PAGE_BYTES_MAX: usize = 80;

/// Identifies a page by its actor and its first counter. An actor's first page uses counter 0.
pub type PageId = (Actor, u64);

/// A set of dots that may have millions of gaps, such as a vnode's dot clock during a transfer.
///
/// The counters of each actor are divided into pages, like the leaves of a B-tree. Each page is a
/// small encoded [`IntervalSet`]. Adding a dot changes at most three pages, and the set tracks
/// these dirty pages, so that its owner can persist each page as a separate row. An actor without
/// gaps needs one page, however many dots it has.
///
/// ```
/// use quorate_causal::{Actor, Dot, DotView, PagedDotSet};
///
/// let dot = |counter| Dot { actor: Actor(7), counter };
/// let mut clock = PagedDotSet::default();
/// for counter in (1..10_000).step_by(2) {
///     clock.insert(dot(counter));
/// }
/// clock.take_changed();
/// clock.insert(dot(5_000));
/// assert!(clock.contains(dot(5_000)) && !clock.contains(dot(5_002)));
/// assert!(clock.take_changed().len() <= 3);
/// ```
#[derive(Clone, Debug)]
pub struct PagedDotSet {
    /// The pages of each actor. Invariant: no page is empty, and there is a gap between the
    /// counters of any two pages.
    actors: BTreeMap<Actor, Pages>,
    changed: BTreeSet<PageId>,
    page_bytes_max: usize,
}

impl Default for PagedDotSet {
    fn default() -> Self {
        PagedDotSet {
            actors: BTreeMap::new(),
            changed: BTreeSet::new(),
            page_bytes_max: PAGE_BYTES_MAX,
        }
    }
}

type Pages = BTreeMap<u64, Box<[u8]>>;

impl PagedDotSet {
    /// Sets the size above which modified pages are split, in place of [`PAGE_BYTES_MAX`]. A page
    /// always has room for one interval.
    pub fn split_above(&mut self, page_bytes: usize) {
        self.page_bytes_max = page_bytes;
    }

    /// Adds one dot. Returns whether it was new.
    pub fn insert(&mut self, dot: Dot) -> bool {
        self.insert_interval(dot.actor, dot.counter, dot.counter)
    }

    /// Adds the counters `first..=last` of `actor`. Returns whether any of them was new.
    ///
    /// # Panics
    /// If `first` is zero or greater than `last`.
    pub fn insert_interval(&mut self, actor: Actor, first: u64, last: u64) -> bool {
        if self.covers_interval(actor, first, last) {
            return false;
        }
        let pages = self.actors.entry(actor).or_default();
        let start = page_start_for(pages, first);
        let mut joined = IntervalSet::default();
        for (page_start, page) in pages.extract_if(start..=last.saturating_add(1), |_, _| true) {
            joined.append_sorted(decode_intervals(&page));
            self.changed.insert((actor, page_start));
        }
        joined.insert(first, last);
        self.store_or_split_page((actor, start), &joined);
        true
    }

    /// Adds everything in `dots`.
    pub fn join(&mut self, dots: &DotSet) {
        for (actor, intervals) in dots.iter() {
            for (first, last) in intervals.iter() {
                self.insert_interval(actor, first, last);
            }
        }
    }

    /// Removes the counters `first..=last` of `actor`. This rewrites all pages of that actor.
    pub fn remove_interval(&mut self, actor: Actor, first: u64, last: u64) {
        let mut remaining = self.intervals(actor);
        if !remaining.remove(first, last) {
            return;
        }
        let pages = self.actors.remove(&actor).unwrap_or_default();
        self.changed
            .extend(pages.into_keys().map(|start| (actor, start)));
        if !remaining.is_empty() {
            self.store_or_split_page((actor, 0), &remaining);
        }
    }

    /// Stores these intervals as one page, or splits them recursively if they do not fit.
    fn store_or_split_page(&mut self, id: PageId, intervals: &IntervalSet) {
        let (actor, start) = id;
        if intervals.encoded_len() > self.page_bytes_max && intervals.len() > 1 {
            let (left, middle, right) = intervals.split_in_half();
            self.store_or_split_page((actor, start), &left);
            return self.store_or_split_page((actor, middle), &right);
        }
        let pages = self.actors.entry(actor).or_default();
        pages.insert(start, Vec::from(intervals.encode()).into_boxed_slice());
        self.changed.insert((actor, start));
    }

    /// Loads a persisted page. An actor's pages must be loaded in ascending order.
    ///
    /// If the page does not match its id or overlaps earlier pages, its dots are redistributed, and
    /// all affected pages are marked as changed.
    ///
    /// # Errors
    /// If the bytes are not an encoded [`IntervalSet`]. The set is then unchanged.
    pub fn load_page(&mut self, id: PageId, page: &[u8]) -> Result<(), DecodeError> {
        let (actor, start) = id;
        let intervals = IntervalSet::decode(page)?;
        let first = intervals.iter().next().map(|(first, _)| first);
        let is_in_place = first.is_some_and(|first| start == 0 || start == first)
            && self.next_interval(actor, start.saturating_sub(1)).is_none();
        if is_in_place {
            let pages = self.actors.entry(actor).or_default();
            pages.insert(start, page.into());
            return Ok(());
        }
        self.changed.insert((actor, start));
        for (first, last) in intervals.iter() {
            self.insert_interval(actor, first, last);
        }
        Ok(())
    }

    /// The pages that were added, changed or removed since the last call.
    pub fn take_changed(&mut self) -> BTreeSet<PageId> {
        std::mem::take(&mut self.changed)
    }

    /// Marks all pages as changed.
    pub fn mark_all_changed(&mut self) {
        for (actor, pages) in &self.actors {
            let ids = pages.keys().map(|start| (*actor, *start));
            self.changed.extend(ids);
        }
    }

    /// Returns the page with this id as an encoded [`IntervalSet`]. `None` if there is no such
    /// page.
    #[must_use]
    pub fn page(&self, id: PageId) -> Option<&[u8]> {
        let (actor, start) = id;
        Some(self.actors.get(&actor)?.get(&start)?)
    }

    /// The actors that have a dot in the set, in ascending order.
    pub fn actors(&self) -> impl Iterator<Item = Actor> + '_ {
        self.actors.keys().copied()
    }

    /// A copy of all counters of an actor.
    #[must_use]
    pub fn intervals(&self, actor: Actor) -> IntervalSet {
        let pages = self.actors.get(&actor).into_iter().flat_map(Pages::values);
        let mut all = IntervalSet::default();
        for (first, last) in pages.flat_map(|page| decode_intervals(page)) {
            all.insert(first, last);
        }
        all
    }

    /// Copies the whole set into an unpaged [`DotSet`].
    #[must_use]
    pub fn to_set(&self) -> DotSet {
        let mut all = DotSet::new();
        for actor in self.actors() {
            all.set_intervals(actor, self.intervals(actor));
        }
        all
    }
}

impl DotView for PagedDotSet {
    fn next_interval(&self, actor: Actor, from: u64) -> Option<(u64, u64)> {
        let pages = self.actors.get(&actor)?;
        let later = pages.range(page_start_for(pages, from)..);
        let mut intervals = later.flat_map(|(_, page)| decode_intervals(page));
        let (first, last) = intervals.find(|(_, last)| *last >= from)?;
        Some((first.max(from), last))
    }

    /// Reads a single page, because no interval spans two.
    fn covers_interval(&self, actor: Actor, first: u64, last: u64) -> bool {
        let pages = self.actors.get(&actor);
        let Some((_, page)) = pages.and_then(|pages| page_for(pages, first)) else {
            return false;
        };
        decode_intervals(page)
            .find(|(_, to)| *to >= first)
            .is_some_and(|(from, to)| from <= first && to >= last)
    }
}

/// Returns the page to which `counter` belongs, with its start. `None` if all pages start later.
fn page_for(pages: &Pages, counter: u64) -> Option<(u64, &[u8])> {
    // Recent dots are in the last page, which takes no search.
    let (start, page) = pages
        .last_key_value()
        .filter(|(start, _)| **start <= counter)
        .or_else(|| pages.range(..=counter).next_back())?;
    Some((*start, page))
}

/// Returns the start of the page that contains `counter`.
fn page_start_for(pages: &Pages, counter: u64) -> u64 {
    page_for(pages, counter).map_or(0, |(start, _)| start)
}

/// Reads the intervals of a valid page, without allocating memory.
fn decode_intervals(page: &[u8]) -> impl Iterator<Item = (u64, u64)> + '_ {
    let mut reader = Reader::new(page);
    let mut read_number = move || reader.varint().expect("pages are validated when loaded");
    let count = read_number() as usize;
    let mut last = 0;
    (0..count).map(move |_| {
        let first = last + read_number();
        last = first + read_number();
        (first, last)
    })
}
