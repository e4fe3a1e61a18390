package lock

import (
	"maps"
	"slices"
)

// memoryRecords implements Records in memory.
type memoryRecords map[string][]byte

func (m memoryRecords) Put(key string, value []byte) { m[key] = value }
func (m memoryRecords) Delete(key string)            { delete(m, key) }

func (m memoryRecords) Each(fn func(key string, value []byte) error) error {
	for _, key := range slices.Sorted(maps.Keys(m)) {
		if err := fn(key, m[key]); err != nil {
			return err
		}
	}
	return nil
}

func (m memoryRecords) PutMessage(key string, value interface{ MarshalVT() ([]byte, error) }) {
	m[key], _ = value.MarshalVT()
}
