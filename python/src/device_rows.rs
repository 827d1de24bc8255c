//! The directory of the resident rows that an accelerator has. See [`evershard::resident::device`].

use std::sync::Arc;

use evershard::Table;
use evershard::resident::device::{self, Lookup, Width};
use evershard_proto::precision::Precision;
use numpy::{Element, PyArray1, PyReadonlyArray1};
use pyo3::prelude::*;

use crate::errors::exception;
use crate::parts::{Floats, Ids};
use crate::process_bound::ProcessBound;
use crate::resident::ResidentRows;
use crate::runtime::{runtime, wait};
use crate::table_handle::TableHandle;

type Array<'py, T> = Bound<'py, PyArray1<T>>;
type Sizes = (usize, usize);
type Arrivals<'py> = (Sizes, usize, Array<'py, i64>, Array<'py, f32>);
type Gather<'py> = (Sizes, Array<'py, i32>, Vec<usize>, Vec<Option<usize>>);
type Kernel = (Sizes, &'static str, &'static str, Vec<f32>, f32, f32, f32);
type Columns<'py> =
    (Array<'py, i64>, Array<'py, i32>, Array<'py, f32>, Array<'py, i64>, Array<'py, i64>, Array<'py, i64>);
type Update<'py> = (Kernel, Columns<'py>);
type Cleaned<'py> = (u32, Array<'py, u64>, Array<'py, u32>, Array<'py, f32>);
type CaughtUp<'py> = (Vec<Arrivals<'py>>, Vec<Update<'py>>, (u64, u64), usize);
type LookupItem<'py> = (Py<TableHandle>, Ids<'py>, Option<PyReadonlyArray1<'py, i64>>);
type PushedItem<'py> = (Py<TableHandle>, Ids<'py>, usize);

fn lookups<'a>(items: &'a [LookupItem<'_>]) -> PyResult<Vec<Lookup<'a>>> {
    let mut lookups = Vec::with_capacity(items.len());
    for (table, ids, inverse) in items {
        let inverse = inverse.as_ref().map(PyReadonlyArray1::as_slice).transpose()?;
        lookups.push(Lookup { table: table.get().table()?, ids: ids.as_slice()?, inverse });
    }
    Ok(lookups)
}

fn pushes<'a>(items: &'a [PushedItem<'_>]) -> PyResult<Vec<(&'a Table, &'a [u64], usize)>> {
    let mut pushed = Vec::with_capacity(items.len());
    for (table, ids, first) in items {
        pushed.push((table.get().table()?, ids.as_slice()?, *first));
    }
    Ok(pushed)
}

fn gathers(py: Python<'_>, pools: Vec<device::Gather>) -> Vec<Gather<'_>> {
    pools.into_iter().map(|it| (sizes(it.width), array(py, it.places), it.sizes, it.lookups)).collect()
}

fn array<T: Element>(py: Python<'_>, values: Vec<T>) -> Array<'_, T> {
    PyArray1::from_vec(py, values)
}

fn sizes(width: Width) -> Sizes {
    (width.dim, width.floats)
}

fn arrivals(py: Python<'_>, pools: Vec<device::Arrivals>) -> Vec<Arrivals<'_>> {
    pools
        .into_iter()
        .map(|it| (sizes(it.width), it.rows, array(py, it.places), array(py, it.floats)))
        .collect()
}

fn update(py: Python<'_>, update: device::Update) -> Update<'_> {
    let device::Update { kernel, places, sources, rates, steps, seeds, noise } = update;
    let device::Kernel { width, precision, rule, numbers, weight_decay, clip_value, clip_norm } = kernel;
    let dtype = match precision {
        Precision::F32 => "f32",
        Precision::Bf16 => "bf16",
        Precision::F16 => "f16",
    };
    let columns = (
        array(py, places),
        array(py, sources),
        array(py, rates),
        array(py, steps),
        array(py, seeds),
        array(py, noise),
    );
    ((sizes(width), dtype, rule, numbers, weight_decay, clip_value, clip_norm), columns)
}

#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct DeviceDirectory(Py<ResidentRows>);

#[pyclass(frozen, module = "evershard._evershard")]
#[derive(Debug)]
pub(crate) struct Snapshot(pub(crate) ProcessBound<Arc<device::Snapshot>>);

impl DeviceDirectory {
    fn rows(&self) -> PyResult<&evershard::resident::ResidentRows> {
        self.0.get().0.get()
    }
}

#[pymethods]
impl DeviceDirectory {
    #[new]
    fn new(rows: Py<ResidentRows>) -> Self {
        DeviceDirectory(rows)
    }

    fn locate<'py>(
        &self,
        py: Python<'py>,
        items: Vec<LookupItem<'py>>,
    ) -> PyResult<Option<(Vec<Arrivals<'py>>, Vec<Gather<'py>>)>> {
        let lookups = lookups(&items)?;
        let located = wait(py, self.rows()?.locate(&lookups))?.map_err(|error| exception(py, error))?;
        Ok(located.map(|(new, pools)| (arrivals(py, new), gathers(py, pools))))
    }

    fn locate_ahead<'py>(
        &self,
        py: Python<'py>,
        items: Vec<LookupItem<'py>>,
    ) -> PyResult<Option<(u64, Vec<Gather<'py>>)>> {
        let lookups = lookups(&items)?;
        let located = wait(py, self.rows()?.locate_ahead(&lookups))?.map_err(|error| exception(py, error))?;
        Ok(located.map(|(call, pools)| (call, gathers(py, pools))))
    }

    fn begin_updates<'py>(&self, py: Python<'py>, items: Vec<PushedItem<'py>>, call: u64) -> PyResult<bool> {
        let (rows, pushed, runtime) = (self.rows()?, pushes(&items)?, runtime()?);
        let begin = || {
            let _entered = runtime.enter();
            rows.begin_updates(&pushed, call)
        };
        py.detach(begin).map_err(|error| exception(py, error))
    }

    fn catch_up<'py>(&self, py: Python<'py>) -> PyResult<CaughtUp<'py>> {
        let rows = self.rows()?;
        let taken = py.detach(|| rows.catch_up()).map_err(|error| exception(py, error))?;
        let updates = taken.updates.into_iter().map(|one| update(py, one)).collect();
        let calls = (taken.valid_calls.start, taken.valid_calls.end);
        Ok((arrivals(py, taken.arrivals), updates, calls, taken.changed_bytes))
    }

    fn takes_as_they_are(&self, tables: Vec<Py<TableHandle>>) -> PyResult<bool> {
        let rows = self.rows()?;
        tables.iter().try_fold(true, |all, table| Ok(all && rows.takes_as_they_are(table.get().table()?)))
    }

    fn clean<'py>(
        &self,
        py: Python<'py>,
        items: Vec<(Py<TableHandle>, Ids<'py>, Floats<'py>)>,
    ) -> PyResult<Vec<Cleaned<'py>>> {
        let mut pushed = Vec::with_capacity(items.len());
        for (table, ids, grads) in &items {
            pushed.push((table.get().table()?, ids.as_slice()?, grads.as_slice()?));
        }
        let cleaned = wait(py, self.rows()?.clean(&pushed))?.map_err(|error| exception(py, error))?;
        let convert = |it: device::Cleaned| {
            (it.table, array(py, it.ids), array(py, it.occurrences), array(py, it.values))
        };
        Ok(cleaned.into_iter().map(convert).collect())
    }

    fn plan_updates<'py>(
        &self,
        py: Python<'py>,
        items: Vec<PushedItem<'py>>,
    ) -> PyResult<(Vec<Arrivals<'py>>, Vec<Update<'py>>)> {
        let pushed = pushes(&items)?;
        let (pools, updates) =
            wait(py, self.rows()?.plan_updates(&pushed))?.map_err(|error| exception(py, error))?;
        Ok((arrivals(py, pools), updates.into_iter().map(|one| update(py, one)).collect()))
    }

    fn snapshot(&self, py: Python<'_>) -> PyResult<Option<Snapshot>> {
        let rows = self.rows()?;
        Ok(py.detach(|| rows.snapshot()).map(|snapshot| Snapshot(ProcessBound::new(Arc::new(snapshot)))))
    }

    fn set_capacity(&self, py: Python<'_>, bytes: usize) -> PyResult<()> {
        let rows = self.rows()?;
        py.detach(|| rows.set_device_capacity(bytes));
        Ok(())
    }

    fn changed_bytes(&self, py: Python<'_>) -> PyResult<usize> {
        let rows = self.rows()?;
        Ok(py.detach(|| rows.device_changed_bytes()))
    }

    fn clear(&self, py: Python<'_>) -> PyResult<()> {
        let rows = self.rows()?;
        py.detach(|| rows.clear_device()).map_err(|error| exception(py, error))
    }
}

#[pymethods]
impl Snapshot {
    fn places<'py>(&self, py: Python<'py>) -> PyResult<Vec<(Sizes, Array<'py, i64>)>> {
        Ok(self
            .0
            .get()?
            .places()
            .map(|(width, places)| (sizes(width), PyArray1::from_slice(py, places)))
            .collect())
    }

    fn store(&self, py: Python<'_>, rows: Vec<Floats<'_>>) -> PyResult<()> {
        let snapshot = self.0.get()?;
        let floats = rows.iter().map(Floats::as_slice).collect::<Result<Vec<_>, _>>()?;
        py.detach(|| snapshot.store(&floats)).map_err(|error| exception(py, error))
    }
}
