package client

import (
	"fmt"
	"testing"
)

// TestRangeKeysAreBounded: a transaction that streams a large range keeps its current key, and a bounded number of earlier ones.
func TestRangeKeysAreBounded(t *testing.T) {
	var keys rangeKeys
	value := make([]byte, MaxValueSize)
	for i := range 2 * maxRangeKeyBytes / MaxValueSize {
		keys.add(KeyValue{Key: fmt.Sprint(i), Value: value})
		if _, ok := keys.byKey[fmt.Sprint(i)]; !ok {
			t.Fatalf("key %d is unknown just after it was added", i)
		}
		if size := len(keys.byKey) * MaxValueSize; size > maxRangeKeyBytes {
			t.Fatalf("got %d bytes of values, want at most %d", size, maxRangeKeyBytes)
		}
	}
}
