package counter

import "errors"

// Errors returned by Add.
var (
	ErrNotInteger = errors.New("the value is not a 64-bit integer")
	ErrOverflow   = errors.New("the sum overflows 64 bits")
)
