package store

import (
	"slices"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
)

// Stats holds a store's sizes and progress. The fields are not read atomically, so they may reflect different entries.
type Stats struct {
	Keys               uint64 // number of live keys
	Bytes              uint64 // total size of live keys and values
	FileBytes          int64  // size of the data file
	FileBytesInUse     int64  // without free pages
	MemtableBytes      int64  // memory for writes that are applied but not checkpointed
	AppliedIndex       uint64
	Revision           uint64
	CheckpointIndex    uint64 // applied index of the last checkpoint
	CheckpointRevision uint64
	Format             uint32 // format of the data file
}

// Stats returns the sizes of the store. If the store is closed, the sizes of the file are 0.
func (s *Store) Stats() Stats {
	state := s.publishedState.Load()
	view := s.view.Load()
	durable := s.durableMeta.Load()
	st := Stats{
		Keys:               state.liveKeyCount,
		Bytes:              state.liveBytes,
		AppliedIndex:       state.AppliedIndex,
		Revision:           state.Revision,
		CheckpointIndex:    durable.Index,
		CheckpointRevision: durable.Revision,
		MemtableBytes:      view.active.bytes.Load(),
		Format:             view.file.format.Load(),
	}

	if view.frozen != nil {
		st.MemtableBytes += view.frozen.bytes.Load()
	}
	if view.file.addUser() {
		total, free := view.file.sizeAndFreeBytes()
		st.FileBytes = total
		st.FileBytesInUse = max(durable.Size-free, 0)
		view.file.removeUser()
	}
	return st
}

// ReplacedBytes returns the total size of keys and values that were replaced or deleted since the store was opened.
func (s *Store) ReplacedBytes() uint64 { return s.replacedBytes.Load() }

// The gauges of each store, whose values are read when metrics are collected.
var (
	keysDesc     = newGaugeDesc("kvd_store_keys", "Live keys.")
	bytesDesc    = newGaugeDesc("kvd_store_bytes", "Bytes of live keys and values.")
	fileDesc     = newGaugeDesc("kvd_store_file_bytes", "Size of the data file.")
	inUseDesc    = newGaugeDesc("kvd_store_file_in_use_bytes", "Bytes in use in the data file.")
	memtableDesc = newGaugeDesc("kvd_store_memtable_bytes", "Bytes applied but not yet checkpointed.")
	shareDesc    = newGaugeDesc("kvd_store_memtable_share",
		"Bytes applied but not yet checkpointed, as a fraction of the node-wide limit (--uncheckpointed-bytes).")
)

func newGaugeDesc(name, help string) *prometheus.Desc {
	return prometheus.NewDesc(name, help, []string{"shard"}, nil /* constLabels */)
}

// collector collects the gauges of all open stores.
type collector struct {
	mu     sync.Mutex // guards stores
	stores []*Store
}

func newCollector() *collector { return &collector{} }

func (c *collector) add(s *Store) {
	c.mu.Lock()
	c.stores = append(c.stores, s)
	c.mu.Unlock()
}

func (c *collector) remove(s *Store) {
	c.mu.Lock()
	c.stores = slices.DeleteFunc(c.stores, func(o *Store) bool { return o == s })
	c.mu.Unlock()
}

// Describe implements prometheus.Collector.
func (c *collector) Describe(ch chan<- *prometheus.Desc) {
	for _, d := range []*prometheus.Desc{keysDesc, bytesDesc, fileDesc, inUseDesc, memtableDesc, shareDesc} {
		ch <- d
	}
}

// Collect implements prometheus.Collector.
func (c *collector) Collect(ch chan<- prometheus.Metric) {
	c.mu.Lock()
	stores := slices.Clone(c.stores)
	c.mu.Unlock()

	for _, s := range stores {
		st := s.Stats()
		shard := s.shardLabel()
		gauge := func(d *prometheus.Desc, v float64) {
			ch <- prometheus.MustNewConstMetric(d, prometheus.GaugeValue, v, shard)
		}
		gauge(keysDesc, float64(st.Keys))
		gauge(bytesDesc, float64(st.Bytes))
		gauge(fileDesc, float64(st.FileBytes))
		gauge(inUseDesc, float64(st.FileBytesInUse))
		gauge(memtableDesc, float64(st.MemtableBytes))
		gauge(shareDesc, float64(st.MemtableBytes)/float64(s.config.Budget.config.NodeBytes))
	}
}
