// Package opentelemetry tests the example for OpenTelemetry in docs/using/go-client.md with the SDK. It has its own module, so that kvd
// does not depend on the SDK.
package opentelemetry
