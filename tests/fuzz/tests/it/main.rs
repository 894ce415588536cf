//! The fuzz targets. They form one binary, because each binary takes seconds to link.

mod decode;
mod promql;
