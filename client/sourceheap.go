package client

import "bytes"

// sourceHeap is a heap of sources, ordered by their next keys.
type sourceHeap struct {
	list    []*shardSource
	reverse bool
}

func (h *sourceHeap) Len() int { return len(h.list) }

func (h *sourceHeap) Less(i, j int) bool {
	order := bytes.Compare(h.list[i].kvs[0].Key, h.list[j].kvs[0].Key)
	if h.reverse {
		return order >= 0
	}
	return order < 0
}

func (h *sourceHeap) Swap(i, j int) { h.list[i], h.list[j] = h.list[j], h.list[i] }

func (h *sourceHeap) Push(x any) { h.list = append(h.list, x.(*shardSource)) }

func (h *sourceHeap) Pop() any {
	last := len(h.list) - 1
	x := h.list[last]
	h.list[last] = nil
	h.list = h.list[:last]
	return x
}
