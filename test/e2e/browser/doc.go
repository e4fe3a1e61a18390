// Package browser tests the dashboard in Chromium.
//
// "make test-browser" installs Chromium and nginx, and runs the tests with the build tag browser: first directly, and then with -nginx.
// With PICTURES=DIR, the tests save screenshots of the pages.
package browser
