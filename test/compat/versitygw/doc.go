// Package versitygw tests backups in versitygw, an S3 server that stores objects as files. S3 servers differ in details, and
// the tests of internal/archive/s3 use only one server. This is a module of its own, so that kvd does not depend on versitygw.
// `make s3-suite` runs it.
package versitygw
