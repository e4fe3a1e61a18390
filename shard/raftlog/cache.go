package raftlog

import "github.com/hashicorp/raft"

// entryOverhead is the memory that an entry uses in addition to its payload.
const entryOverhead = 128

// cache is a ring buffer that holds a contiguous suffix of the log, up to a size limit. The payloads are immutable, and
// shared with Raft and the state machine.
type cache struct {
	limit int64
	bytes int64
	ring  []cached // length is a power of two
	head  int      // position of the first entry in ring
	count int
	first uint64 // index of the first entry; meaningless when empty
}

type cached struct {
	log raft.Log
	// command is the index of the last entry at or before this one that reaches the state machine, or 0 if the log has none.
	command uint64
}

func entrySize(l *raft.Log) int64 {
	return int64(len(l.Data)+len(l.Extensions)) + entryOverhead
}

// append adds an entry, which must directly follow the last one. If the cache exceeds its limit, the oldest entries are
// evicted, but never the newest.
func (c *cache) append(l *raft.Log, command uint64) {
	if c.count == 0 {
		c.first = l.Index
	}
	if c.count == len(c.ring) {
		c.grow()
	}
	*c.at(c.count) = cached{log: *l, command: command}
	c.count++
	c.bytes += entrySize(l)
	c.trim()
}

func (c *cache) setLimit(limit int64) {
	c.limit = limit
	c.trim()
}

func (c *cache) trim() {
	for c.bytes > c.limit && c.count > 1 {
		c.dropFirst()
	}
}

// get returns the entry, or nil. It is valid until the cache changes.
func (c *cache) get(index uint64) *cached {
	if c.count == 0 || index < c.first || index-c.first >= uint64(c.count) {
		return nil
	}
	return c.at(int(index - c.first))
}

// at returns the i-th oldest entry.
func (c *cache) at(i int) *cached {
	return &c.ring[(c.head+i)&(len(c.ring)-1)]
}

func (c *cache) dropFirst() {
	e := c.at(0)
	c.bytes -= entrySize(&e.log)
	*e = cached{}
	c.head = (c.head + 1) & (len(c.ring) - 1)
	c.first++
	c.count--
}

func (c *cache) dropLast() {
	e := c.at(c.count - 1)
	c.bytes -= entrySize(&e.log)
	*e = cached{}
	c.count--
}

// dropBefore forgets the entries below index.
func (c *cache) dropBefore(index uint64) {
	for c.count > 0 && c.first < index {
		c.dropFirst()
	}
}

// truncate forgets the entries from index on.
func (c *cache) truncate(index uint64) {
	for c.count > 0 && c.first+uint64(c.count) > index {
		c.dropLast()
	}
}

func (c *cache) grow() {
	const minCapacity = 64
	ring := make([]cached, max(minCapacity, 2*len(c.ring)))
	for i := range c.count {
		ring[i] = *c.at(i)
	}
	c.ring = ring
	c.head = 0
}
