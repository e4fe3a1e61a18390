// Package stack avoids repeated stack growth in short-lived goroutines.
package stack

// frameBytes makes the runtime choose a 16 KiB stack, the largest size that it caches per processor.
const frameBytes = 10 << 10

// Grow enlarges the stack of a new goroutine in one step, while there are few frames to copy. Otherwise the stack doubles
// several times deep inside a request, which takes 7% of a node's CPU time under interactive transactions.
//
//go:noinline
func Grow() {
	var frame [frameBytes]byte
	keep(&frame)
}

// keep prevents the compiler from removing the frame.
//
//go:noinline
func keep(*[frameBytes]byte) {}
