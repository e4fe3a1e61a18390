// Package releases tests that the current code opens the data of every release. It has only tests.
//
// For each release, testdata has samples that its own binaries have written: the data directories of a killed three-node cluster,
// and its backups. Each includes the content that the release has reported. A sample with "level" in its name is an older cluster that
// was run by the release, but never finalized. Never replace a sample: a failure means that kvd can no longer read users' data.
//
// To add the samples of a release, pass the directory with its kvd and kvctl, and commit the new files:
//
//	CAPTURE=$PWD/bin CAPTURE_NAME=X.Y.Z go test ./test/integration/releases -run TestCapture
//
// This package is not a stable API; see docs/internals/formats.md.
package releases
