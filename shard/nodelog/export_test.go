package nodelog

import "slices"

// Shards returns the ids of the shards that the log has something of.
func (l *Log) Shards() []uint32 {
	l.mu.RLock()
	defer l.mu.RUnlock()
	var ids []uint32
	for id := range l.shards {
		ids = append(ids, id)
	}
	slices.Sort(ids)
	return ids
}
