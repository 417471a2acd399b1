//! Whether DolphinDB's controllers restart a stopped data node automatically.

use grayfin_types::host::NodeSpec;

use crate::{
    ddb::{
        CallOptions, Error,
        catalogue::{GET_CONFIG, GET_DATANODE_RESTART_INTERVAL},
    },
    probe::Prober,
};

impl Prober {
    /// Whether each controller confirms that its restart interval is 0. False in case of any doubt.
    pub(super) async fn is_auto_restart_off(&self, controllers: &[NodeSpec]) -> bool {
        for controller in controllers {
            if self.confirmed_interval_s(controller).await != Some(0) {
                return false;
            }
        }
        !controllers.is_empty()
    }

    /// Queries a controller's `datanodeRestartInterval`, in seconds.
    async fn confirmed_interval_s(&self, controller: &NodeSpec) -> Option<i64> {
        let pool = &self.0.pool;
        let call = CallOptions::urgent(self.0.options.probe);
        match pool.query(controller, &GET_DATANODE_RESTART_INTERVAL, &[], &call).await {
            Ok(seconds) => seconds.integer(),
            // A version without this function cannot change the interval at runtime, so its
            // configured value holds.
            Err(error) if error.call_error().is_some_and(Error::is_unknown_function) => {
                let response = pool.query(controller, &GET_CONFIG, &[], &call).await.ok()?;
                let config = response.dictionary()?;
                let is_key = |index: &usize| config.keys.text_at(*index).as_deref() == Some(KEY);
                let index = (0..config.keys.len()).find(is_key)?;
                config.values.text_at(index)?.parse().ok()
            }
            Err(_) => None,
        }
    }
}

const KEY: &str = "datanodeRestartInterval";
