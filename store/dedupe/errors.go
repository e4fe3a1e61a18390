package dedupe

import "errors"

// ErrInvalidBlob means that a blob is corrupt or has an unknown format.
var ErrInvalidBlob = errors.New("not a dedupe blob")
